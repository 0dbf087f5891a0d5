---
# Source: keydeck/crds/etcdbackups.yaml
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: etcdbackups.keydeck.dev
spec:
  group: keydeck.dev
  scope: Namespaced
  names: {kind: EtcdBackup, listKind: EtcdBackupList, plural: etcdbackups, singular: etcdbackup, shortNames: [eb]}
  versions:
    - name: v1alpha1
      served: true
      storage: true
      subresources: {status: {}}
      additionalPrinterColumns:
        - {name: Cluster, type: string, jsonPath: .spec.cluster}
        - {name: Phase, type: string, jsonPath: .status.phase}
        - {name: Revision, type: integer, jsonPath: .status.revision}
        - {name: Keys, type: integer, jsonPath: .status.keys}
        - {name: Size, type: integer, jsonPath: .status.size}
        - {name: Age, type: date, jsonPath: .metadata.creationTimestamp}
        - {name: Message, type: string, jsonPath: .status.message}
      schema:
        openAPIV3Schema:
          description: >-
            A request to save one snapshot of an EtcdCluster as the file NAME.db. An existing file is never overwritten.
            Deleting the EtcdBackup keeps the file.
          type: object
          required: [spec]
          x-kubernetes-validations:
            - rule: size(self.metadata.name) <= 200
              message: the name of a backup has at most 200 characters, because it is also a file name
          properties:
            spec:
              description: What to back up, and where. It can't be changed.
              type: object
              required: [cluster, target]
              x-kubernetes-validations:
                - {rule: self == oldSelf, message: a backup can't be changed; create another one}
              properties:
                cluster:
                  description: The EtcdCluster to back up, in the same namespace.
                  type: string
                  maxLength: 50
                  pattern: '^[a-z]([a-z0-9-]*[a-z0-9])?$'
                target:
                  description: Where to store the file.
                  type: object
                  x-kubernetes-validations:
                    - rule: has(self.persistentVolumeClaim) != has(self.s3)
                      message: name either a persistentVolumeClaim or an s3 bucket
                  properties:
                    persistentVolumeClaim:
                      description: A PersistentVolumeClaim in the same namespace, with the label keydeck.dev/backups=true.
                      type: string
                      pattern: '^[a-z0-9]([a-z0-9.-]*[a-z0-9])?$'
                    s3:
                      description: A bucket of Amazon S3 or a compatible server.
                      type: object
                      required: [bucket, secret]
                      properties:
                        endpoint: {description: "The URL of a server other than Amazon's, such as https://minio:9000.", type: string, pattern: '^https?://\S+$'}
                        bucket: {description: The name of an existing bucket., type: string, minLength: 1}
                        prefix: {description: The directory in the bucket., type: string}
                        region: {description: The bucket's region. The default is us-east-1., type: string}
                        secret:
                          description: A Secret with the keys accessKey and secretKey, and the label keydeck.dev/backups=true.
                          type: string
                          pattern: '^[a-z0-9]([a-z0-9.-]*[a-z0-9])?$'
            status:
              description: The progress and the result.
              type: object
              properties:
                phase:
                  description: Completed means that the stored file was read back and verified. Completed and Failed are final.
                  type: string
                  enum: [Pending, Running, Completed, Failed]
                message: {description: "What the operator is waiting for, or why the request failed.", type: string}
                completed: {description: When the phase became Completed or Failed., type: string, format: date-time}
                revision: {description: The latest revision in the backup., type: integer, format: int64}
                keys: {description: The number of keys in the backup., type: integer, format: int64}
                size: {description: The size of the backup's database in bytes., type: integer, format: int64}
                hash: {description: The hash that `etcdutl snapshot status` prints for the backup., type: string}
                verified: {description: "Whether the file's digest, pages and records were checked.", type: boolean}
                file: {description: The name of the file in the target., type: string}

---
# Source: keydeck/crds/etcdclusters.yaml
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: etcdclusters.keydeck.dev
spec:
  group: keydeck.dev
  scope: Namespaced
  names: {kind: EtcdCluster, listKind: EtcdClusterList, plural: etcdclusters, singular: etcdcluster, shortNames: [ec]}
  versions:
    - name: v1alpha1
      served: true
      storage: true
      subresources:
        status: {}
        scale: {specReplicasPath: .spec.replicas, statusReplicasPath: .status.replicas, labelSelectorPath: .status.selector}
      additionalPrinterColumns:
        - {name: Ready, type: string, jsonPath: .status.ready}
        - {name: Version, type: string, jsonPath: .status.version}
        - {name: Leader, type: string, jsonPath: .status.leader}
        - {name: DB Size, type: string, jsonPath: .status.dbSize}
        - {name: Age, type: date, jsonPath: .metadata.creationTimestamp}
        - {name: Reason, type: string, jsonPath: .status.reason}
      schema:
        openAPIV3Schema:
          type: object
          required: [spec]
          x-kubernetes-validations:
            - rule: size(self.metadata.name) <= 50
              message: the name of a cluster has at most 50 characters, because the members' names begin with it
          properties:
            spec:
              type: object
              required: [image]
              x-kubernetes-validations:
                - rule: self.storage.medium != 'Memory' || self.replicas != 1 || self.allowDataLoss
                  message: >-
                    a single member with storage.medium Memory loses all data when its pod ends; set allowDataLoss if that is fine
                - rule: self.storage.medium != 'Memory' || self.replicas > 0
                  message: with storage.medium Memory, replicas 0 would delete all data; delete the EtcdCluster instead
                - rule: self.storage.medium == oldSelf.storage.medium
                  message: storage.medium can't be changed; restore a backup into a new EtcdCluster
                - rule: has(self.storage.storageClassName) == has(oldSelf.storage.storageClassName)
                  message: storage.storageClassName can't be changed; restore a backup into a new EtcdCluster
              properties:
                replicas:
                  description: Number of voting members. 0 stops the cluster and keeps its data. An even number tolerates no more failures than the odd one below it.
                  type: integer
                  minimum: 0
                  maximum: 7
                  default: 3
                image:
                  description: Keydeck's image, or one of etcd 3.5 or later. A change replaces one member after the other.
                  type: string
                  minLength: 1
                imagePullPolicy: {description: As in a Pod., type: string, enum: [Always, IfNotPresent, Never], default: IfNotPresent}
                storage:
                  description: Where the members keep their data.
                  type: object
                  default: {size: 8Gi, medium: Disk, reclaim: Retain}
                  properties:
                    size:
                      description: Of each member's volume. It can be raised if the storage class allows it.
                      type: string
                      default: 8Gi
                      pattern: '^[0-9]+([.][0-9]+)?(Ki|Mi|Gi|Ti|k|M|G|T)?$'
                    storageClassName:
                      description: Of the volumes. Without it they have the default class.
                      type: string
                      x-kubernetes-validations:
                        - rule: self == oldSelf
                          message: storage.storageClassName can't be changed; restore a backup into a new EtcdCluster
                    medium:
                      description: Memory keeps all data in the memory of the nodes, for tests.
                      type: string
                      enum: [Disk, Memory]
                      default: Disk
                    reclaim:
                      description: What happens to the volumes when the EtcdCluster is deleted.
                      type: string
                      enum: [Retain, Delete]
                      default: Retain
                allowDataLoss: {description: Allows a single member that keeps its data in memory., type: boolean, default: false}
                options:
                  description: Flags of the server, without dashes, for example quota-backend-bytes.
                  type: object
                  maxProperties: 64
                  additionalProperties: {type: string, maxLength: 4096}
                  default: {}
                  x-kubernetes-validations:
                    - rule: >-
                        self.all(name, !name.matches('^-|^(initial|listen|advertise|discovery|force)-|-(file|dir|tls|auth)$|^name$'))
                      message: options can't set names, addresses, directories or certificates, because the operator sets them
                tls:
                  description: Who issues the certificates. Without it the operator does.
                  type: object
                  default: {mode: Enabled}
                  properties:
                    mode: {description: Between members and for clients., type: string, enum: [Enabled, Disabled], default: Enabled}
                    issuerRef:
                      description: An issuer of cert-manager.
                      type: object
                      required: [name]
                      properties:
                        name: {type: string}
                        kind: {type: string, default: Issuer}
                        group: {type: string, default: cert-manager.io}
                  x-kubernetes-validations:
                    - rule: self.mode == oldSelf.mode
                      message: tls.mode can't be changed, because members with and without TLS can't reach each other
                auth:
                  description: Enables authentication. The Secret has the password of user root under "password", and the label keydeck.dev/cluster with the cluster's name.
                  type: object
                  required: [rootSecret]
                  properties:
                    rootSecret: {type: string, minLength: 1}
                backup:
                  description: Regular backups. Each is an EtcdBackup and is verified.
                  type: object
                  required: [schedule, target]
                  properties:
                    schedule:
                      description: In cron's format, in UTC.
                      type: string
                      maxLength: 100
                      pattern: '^([0-9*,/-]+ ){2}[0-9*,/LW-]+ [0-9A-Za-z*,/-]+ [0-9A-Za-z*,/#-]+$'
                      x-kubernetes-validations:
                        - rule: >-
                            !self.matches(r'^(\S*[,-])?([6-9]\d|\d{3})') &&
                            !self.matches(r'^\S+ (\S*[,-])?(2[4-9]|[3-9]\d|\d{3})') &&
                            !self.matches(r'^(\S+ ){2}(\S*[,-])?(0+\b|3[2-9]|[4-9]\d|\d{3})') &&
                            !self.matches(r'^(\S+ ){3}(\S*[,-])?(0+\b|1[3-9]|[2-9]\d|\d{3})') &&
                            !self.matches(r'^(\S+ ){4}(\S*[,-])?0*([89]|[1-9]\d)') &&
                            !self.matches(r'/0+\b')
                          message: the fields are minute (0-59), hour (0-23), day (1-31), month (1-12) and weekday (0-7), and a step is at least 1
                    keep: {description: Number of backups; older ones are deleted., type: integer, minimum: 1, default: 14}
                    target:
                      description: Where to store the files.
                      type: object
                      x-kubernetes-validations:
                        - rule: has(self.persistentVolumeClaim) != has(self.s3)
                          message: name either a persistentVolumeClaim or an s3 bucket
                      properties:
                        persistentVolumeClaim:
                          description: A PersistentVolumeClaim in the same namespace, with the label keydeck.dev/backups=true.
                          type: string
                          pattern: '^[a-z0-9]([a-z0-9.-]*[a-z0-9])?$'
                        s3:
                          description: A bucket of Amazon S3 or a compatible server.
                          type: object
                          required: [bucket, secret]
                          properties:
                            endpoint: {description: "The URL of a server other than Amazon's, such as https://minio:9000.", type: string, pattern: '^https?://\S+$'}
                            bucket: {description: The name of an existing bucket., type: string, minLength: 1}
                            prefix: {description: The directory in the bucket., type: string}
                            region: {description: The bucket's region. The default is us-east-1., type: string}
                            secret:
                              description: A Secret with the keys accessKey and secretKey, and the label keydeck.dev/backups=true.
                              type: string
                              pattern: '^[a-z0-9]([a-z0-9.-]*[a-z0-9])?$'
                podTemplate:
                  description: Settings of the members' pods, as in a Pod.
                  type: object
                  default: {}
                  properties:
                    labels: {type: object, additionalProperties: {type: string}}
                    annotations: {type: object, additionalProperties: {type: string}}
                    nodeSelector: {type: object, additionalProperties: {type: string}}
                    priorityClassName: {type: string}
                    imagePullSecrets: {type: array, items: {type: object, properties: {name: {type: string}}}}
                    resources: {type: object, x-kubernetes-preserve-unknown-fields: true}
                    affinity: {type: object, x-kubernetes-preserve-unknown-fields: true}
                    tolerations: {type: array, items: {type: object, x-kubernetes-preserve-unknown-fields: true}}
                    topologySpreadConstraints: {type: array, items: {type: object, x-kubernetes-preserve-unknown-fields: true}}
                replaceAfterSeconds:
                  description: How long a member whose volume is lost may be away before another takes its place.
                  type: integer
                  minimum: 0
                  default: 300
                recovery:
                  description: After the quorum was lost for good, continue with this member's data. Writes that only the others have are lost.
                  type: object
                  required: [fromMember]
                  properties:
                    fromMember: {type: string, minLength: 1}
                paused: {description: The operator changes nothing as long as this is true., type: boolean, default: false}
            status: {type: object, x-kubernetes-preserve-unknown-fields: true}

---
# Source: keydeck/crds/etcdrestores.yaml
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: etcdrestores.keydeck.dev
spec:
  group: keydeck.dev
  scope: Namespaced
  names: {kind: EtcdRestore, listKind: EtcdRestoreList, plural: etcdrestores, singular: etcdrestore, shortNames: [er]}
  versions:
    - name: v1alpha1
      served: true
      storage: true
      subresources: {status: {}}
      additionalPrinterColumns:
        - {name: Cluster, type: string, jsonPath: .spec.name}
        - {name: Phase, type: string, jsonPath: .status.phase}
        - {name: Message, type: string, jsonPath: .status.message}
        - {name: Age, type: date, jsonPath: .metadata.creationTimestamp}
      schema:
        openAPIV3Schema:
          description: >-
            A one-time request to create an EtcdCluster from a backup. If a deleted cluster of that name has left volumes,
            they are kept, unused, with the label keydeck.dev/replaced-by. An EtcdRestore whose name was used before never
            replaces volumes.
          type: object
          required: [spec]
          x-kubernetes-validations:
            - rule: size(self.metadata.name) <= 63
              message: the name of a restore has at most 63 characters, because it is also a label value
          properties:
            spec:
              description: What to restore, and the new cluster. It can't be changed.
              type: object
              required: [name, cluster]
              x-kubernetes-validations:
                - {rule: self == oldSelf, message: a restore can't be changed; create another one}
                - {rule: has(self.backup) != has(self.source), message: name either a backup or a source}
              properties:
                name:
                  description: The name of the new EtcdCluster. To use the name of an existing cluster, delete that cluster first.
                  type: string
                  maxLength: 50
                  pattern: '^[a-z]([a-z0-9-]*[a-z0-9])?$'
                backup:
                  description: The EtcdBackup to restore, in the same namespace.
                  type: string
                  pattern: '^[a-z0-9]([a-z0-9.-]*[a-z0-9])?$'
                source:
                  description: The file to restore, if there is no EtcdBackup. It may come from `etcdctl snapshot save`.
                  type: object
                  required: [file]
                  x-kubernetes-validations:
                    - rule: has(self.persistentVolumeClaim) != has(self.s3)
                      message: name either a persistentVolumeClaim or an s3 bucket
                  properties:
                    persistentVolumeClaim:
                      description: A PersistentVolumeClaim in the same namespace, with the label keydeck.dev/backups=true.
                      type: string
                      pattern: '^[a-z0-9]([a-z0-9.-]*[a-z0-9])?$'
                    s3:
                      description: A bucket of Amazon S3 or a compatible server.
                      type: object
                      required: [bucket, secret]
                      properties:
                        endpoint: {description: "The URL of a server other than Amazon's, such as https://minio:9000.", type: string, pattern: '^https?://\S+$'}
                        bucket: {description: The name of an existing bucket., type: string, minLength: 1}
                        prefix: {description: The directory in the bucket., type: string}
                        region: {description: The bucket's region. The default is us-east-1., type: string}
                        secret:
                          description: A Secret with the keys accessKey and secretKey, and the label keydeck.dev/backups=true.
                          type: string
                          pattern: '^[a-z0-9]([a-z0-9.-]*[a-z0-9])?$'
                    file: {description: The path of the file in the volume or under the prefix., type: string, minLength: 1}
                bumpRevision:
                  description: >-
                    A number to add to the backup's revision. Earlier revisions are marked as compacted, so that clients that have
                    seen later ones read their keys again. Kubernetes needs this; 1000000000 is usual.
                  type: integer
                  format: int64
                  minimum: 0
                  maximum: 1000000000000000
                  default: 0
                cluster:
                  description: The spec of the new EtcdCluster; see `kubectl explain etcdcluster.spec`. If it is invalid, the restore fails.
                  type: object
                  required: [image]
                  x-kubernetes-preserve-unknown-fields: true
                  properties:
                    image: {description: As in an EtcdCluster., type: string, minLength: 1}
                    replicas: {description: "As in an EtcdCluster, but at least 1.", type: integer, minimum: 1, maximum: 7}
                    storage:
                      description: As in an EtcdCluster.
                      type: object
                      x-kubernetes-preserve-unknown-fields: true
                      properties:
                        medium: {description: A backup can be restored only to a disk., type: string, enum: [Disk]}
            status:
              description: The progress and the result.
              type: object
              properties:
                phase:
                  description: Completed means that the file was verified and the new cluster serves its data. Completed and Failed are final.
                  type: string
                  enum: [Pending, Running, Completed, Failed]
                message: {description: "What the operator is waiting for, or why the request failed.", type: string}
                completed: {description: When the phase became Completed or Failed., type: string, format: date-time}
                revision: {description: The latest revision in the backup., type: integer, format: int64}
                keys: {description: The number of keys in the backup., type: integer, format: int64}
                size: {description: The size of the backup's database in bytes., type: integer, format: int64}
                hash: {description: The hash that `etcdutl snapshot status` prints for the backup., type: string}
                clusterID: {description: The cluster ID in the restored data. The new cluster must report it., type: string}

---
# Source: keydeck/templates/operator.yaml
apiVersion: v1
kind: ServiceAccount
metadata:
  name: keydeck-operator
  namespace: keydeck
  labels:
    app.kubernetes.io/name: keydeck-operator
    app.kubernetes.io/instance: keydeck
    app.kubernetes.io/version: "0.1.0"
    app.kubernetes.io/managed-by: Helm
---
# Source: keydeck/templates/operator.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: keydeck-operator
  labels:
    app.kubernetes.io/name: keydeck-operator
    app.kubernetes.io/instance: keydeck
    app.kubernetes.io/version: "0.1.0"
    app.kubernetes.io/managed-by: Helm
rules:
  - apiGroups: [keydeck.dev]
    resources: [etcdclusters, etcdbackups, etcdrestores]
    verbs: [get, list, watch, create, patch, delete]
  - apiGroups: [keydeck.dev]
    resources: [etcdclusters/status, etcdbackups/status, etcdrestores/status]
    verbs: [get, patch]
  # So that the owner of pods and volumes can be set where OwnerReferencesPermissionEnforcement is on.
  - apiGroups: [keydeck.dev]
    resources: [etcdclusters/finalizers, etcdbackups/finalizers]
    verbs: [update]
  - apiGroups: [""]
    resources: [pods, persistentvolumeclaims, configmaps, services, secrets]
    verbs: [get, list, watch, create, patch, delete]
  - apiGroups: [""]
    resources: [events]
    verbs: [create]
  # To notice that the node of a member's volume is gone.
  - apiGroups: [""]
    resources: [nodes]
    verbs: [get]
  - apiGroups: [policy]
    resources: [poddisruptionbudgets]
    verbs: [get, create, patch]
  - apiGroups: [cert-manager.io]
    resources: [certificates]
    verbs: [get, create, patch, delete]
---
# Source: keydeck/templates/operator.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: keydeck-operator
  labels:
    app.kubernetes.io/name: keydeck-operator
    app.kubernetes.io/instance: keydeck
    app.kubernetes.io/version: "0.1.0"
    app.kubernetes.io/managed-by: Helm
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: keydeck-operator}
subjects: [{kind: ServiceAccount, name: keydeck-operator, namespace: keydeck}]
---
# Source: keydeck/templates/operator.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: keydeck-operator-lease
  namespace: keydeck
  labels:
    app.kubernetes.io/name: keydeck-operator
    app.kubernetes.io/instance: keydeck
    app.kubernetes.io/version: "0.1.0"
    app.kubernetes.io/managed-by: Helm
rules:
  - apiGroups: [coordination.k8s.io]
    resources: [leases]
    verbs: [get, create, update, patch]
---
# Source: keydeck/templates/operator.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: keydeck-operator-lease
  namespace: keydeck
  labels:
    app.kubernetes.io/name: keydeck-operator
    app.kubernetes.io/instance: keydeck
    app.kubernetes.io/version: "0.1.0"
    app.kubernetes.io/managed-by: Helm
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: keydeck-operator-lease}
subjects: [{kind: ServiceAccount, name: keydeck-operator, namespace: keydeck}]
---
# Source: keydeck/templates/operator.yaml
apiVersion: apps/v1
kind: Deployment
metadata:
  name: keydeck-operator
  namespace: keydeck
  labels:
    app.kubernetes.io/name: keydeck-operator
    app.kubernetes.io/instance: keydeck
    app.kubernetes.io/version: "0.1.0"
    app.kubernetes.io/managed-by: Helm
spec:
  replicas: 1
  selector:
    matchLabels:
      app.kubernetes.io/name: keydeck-operator
      app.kubernetes.io/instance: keydeck
  template:
    metadata:
      labels:
        app.kubernetes.io/name: keydeck-operator
        app.kubernetes.io/instance: keydeck
    spec:
      serviceAccountName: keydeck-operator
      imagePullSecrets: []
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        fsGroup: 65532
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: operator
          image: keydeck:0.1.0
          imagePullPolicy: IfNotPresent
          command: [python, -m, kvserver.tools.operator]
          env:
            - {name: KEYDECK_IMAGE, value: "keydeck:0.1.0"}
            - {name: POD_NAMESPACE, valueFrom: {fieldRef: {fieldPath: metadata.namespace}}}
          ports:
            - {name: metrics, containerPort: 8080}
            - {name: health, containerPort: 8081}
          livenessProbe: {httpGet: {path: /healthz, port: health}, periodSeconds: 10, failureThreshold: 6, timeoutSeconds: 5}
          resources: {"limits":{"memory":"512Mi"},"requests":{"cpu":"50m","memory":"128Mi"}}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts: [{name: tmp, mountPath: /tmp}]
      volumes: [{name: tmp, emptyDir: {}}]
