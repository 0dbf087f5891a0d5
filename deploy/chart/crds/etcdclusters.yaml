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
