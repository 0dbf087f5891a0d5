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
      schema:
        openAPIV3Schema:
          type: object
          required: [spec]
          properties:
            spec:
              type: object
              required: [cluster, target]
              x-kubernetes-validations:
                - {rule: self == oldSelf, message: a backup can't be changed; create another one}
              properties:
                cluster:
                  description: The EtcdCluster to back up, in the same namespace.
                  type: string
                  minLength: 1
                target:
                  type: object
                  x-kubernetes-validations:
                    - rule: has(self.persistentVolumeClaim) != has(self.s3)
                      message: name either a persistentVolumeClaim or an s3 bucket
                  properties:
                    persistentVolumeClaim: {type: string, minLength: 1}
                    s3:
                      type: object
                      required: [bucket, secret]
                      properties:
                        endpoint: {description: "Of another server than Amazon's, for example https://minio:9000.", type: string}
                        bucket: {type: string, minLength: 1}
                        prefix: {type: string}
                        region: {type: string}
                        secret: {description: "A Secret with accessKey and secretKey.", type: string, minLength: 1}
            status: {type: object, x-kubernetes-preserve-unknown-fields: true}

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
                  description: Enables authentication. The Secret has the password of user root under "password".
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
                      pattern: '^(\S+\s+){4}\S+$'
                    keep: {description: Number of backups; older ones are deleted., type: integer, minimum: 1, default: 14}
                    target:
                      description: Where the files go.
                      type: object
                      x-kubernetes-validations:
                        - rule: has(self.persistentVolumeClaim) != has(self.s3)
                          message: name either a persistentVolumeClaim or an s3 bucket
                      properties:
                        persistentVolumeClaim: {type: string, minLength: 1}
                        s3:
                          type: object
                          required: [bucket, secret]
                          properties:
                            endpoint: {description: "Of another server than Amazon's, for example https://minio:9000.", type: string}
                            bucket: {type: string, minLength: 1}
                            prefix: {type: string}
                            region: {type: string}
                            secret: {description: "A Secret with accessKey and secretKey.", type: string, minLength: 1}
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
                restoreFrom:
                  description: The backup that a new cluster begins with. An EtcdRestore sets it.
                  type: object
                  required: [file]
                  x-kubernetes-validations:
                    - rule: has(self.persistentVolumeClaim) != has(self.s3)
                      message: name either a persistentVolumeClaim or an s3 bucket
                    - rule: self == oldSelf
                      message: restoreFrom can't be changed; only a new cluster begins with a backup
                  properties:
                    persistentVolumeClaim: {type: string, minLength: 1}
                    s3:
                      type: object
                      required: [bucket, secret]
                      properties:
                        endpoint: {description: "Of another server than Amazon's, for example https://minio:9000.", type: string}
                        bucket: {type: string, minLength: 1}
                        prefix: {type: string}
                        region: {type: string}
                        secret: {description: "A Secret with accessKey and secretKey.", type: string, minLength: 1}
                    file: {type: string, minLength: 1}
                    bumpRevision: {type: integer, minimum: 0, default: 0}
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
          type: object
          required: [spec]
          properties:
            spec:
              type: object
              required: [name, cluster]
              x-kubernetes-validations:
                - {rule: self == oldSelf, message: a restore can't be changed; create another one}
                - {rule: has(self.backup) != has(self.source), message: name either a backup or a source}
              properties:
                name:
                  description: Of the EtcdCluster that is created. There must be none of this name.
                  type: string
                  minLength: 1
                  maxLength: 50
                backup:
                  description: An EtcdBackup in the same namespace.
                  type: string
                source:
                  description: A file of `etcdctl snapshot save` on a volume.
                  type: object
                  required: [file]
                  x-kubernetes-validations:
                    - rule: has(self.persistentVolumeClaim) != has(self.s3)
                      message: name either a persistentVolumeClaim or an s3 bucket
                  properties:
                    persistentVolumeClaim: {type: string, minLength: 1}
                    s3:
                      type: object
                      required: [bucket, secret]
                      properties:
                        endpoint: {description: "Of another server than Amazon's, for example https://minio:9000.", type: string}
                        bucket: {type: string, minLength: 1}
                        prefix: {type: string}
                        region: {type: string}
                        secret: {description: "A Secret with accessKey and secretKey.", type: string, minLength: 1}
                    file: {type: string, minLength: 1}
                bumpRevision:
                  description: Added to the backup's revision, so that clients with a newer revision notice the restore.
                  type: integer
                  minimum: 0
                  default: 0
                cluster:
                  description: The spec of the new EtcdCluster.
                  type: object
                  x-kubernetes-preserve-unknown-fields: true
            status: {type: object, x-kubernetes-preserve-unknown-fields: true}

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
    verbs: [get, create, patch]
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
