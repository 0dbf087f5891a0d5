# The image of the operator, the console and the members of `cluster`. `make image` builds it.
image: keydeck:0.1.0
imagePullPolicy: IfNotPresent
# As in a Pod: [{name: my-registry}]
imagePullSecrets: []
# The user and group ID of this chart's pods. An EtcdCluster has podTemplate.securityContext.
userId: 65532

# The operator manages EtcdCluster, EtcdBackup and EtcdRestore objects.
operator:
  enabled: true
  # The only namespace that the operator may access. If this is empty, the operator gets a
  # ClusterRole with which it can read Secrets and create pods in all namespaces.
  namespace: ""
  # One replica is active, and the others stand by.
  replicas: 1
  resources: {requests: {cpu: 50m, memory: 128Mi}, limits: {memory: 512Mi}}
  # Fields of the pod's spec, which replace the chart's: affinity, nodeSelector, priorityClassName,
  # securityContext, serviceAccountName, tolerations and topologySpreadConstraints.
  pod: {}

# The web console, for any number of Keydeck or etcd clusters.
console:
  enabled: false
  # The name of an EtcdCluster in this namespace. The console connects to it, and leaves changes of
  # its members to the operator. If it has TLS, you need neither of the next two settings.
  etcdCluster: ""
  # The client URLs of the first cluster, separated by commas. Add other clusters in the console.
  endpoints: ""
  # A Secret with ca.crt, tls.crt and tls.key for these endpoints, such as CLUSTER-client-tls.
  clientCertificate: ""
  # The host names of your Ingress. localhost and the names of the Service are always allowed.
  hosts: []
  # Set this behind an Ingress that terminates TLS and sets X-Forwarded-Proto. Plain HTTP, as
  # through `kubectl port-forward`, is then redirected to HTTPS.
  https: false
  # More environment variables, as in a Pod. console/config.py lists the console's settings.
  env: []
  # An empty storageClassName selects the default class.
  storage: {size: 2Gi, storageClassName: ""}
  resources: {requests: {cpu: 50m, memory: 256Mi}, limits: {memory: 1Gi}}
  # As operator.pod.
  pod: {}

# A cluster without the operator, as a StatefulSet. You found it with a command, and replace members yourself.
cluster:
  enabled: false
  # The number of members. It can't be changed later.
  replicas: 3
  # The NAME of your Secrets NAME-tls, for the client port, and NAME-peer-tls, which needs another CA.
  # Each has ca.crt, tls.crt and tls.key. If this is empty, Helm creates keydeck-tls, keydeck-peer-tls
  # and keydeck-client-tls, which are valid for ten years. Set it if you deploy the output of
  # `helm template`, which has new certificates every time: Kubernetes refuses to replace them.
  certificate: ""
  storage: {size: 8Gi, storageClassName: ""}
  # Flags of the server, without the leading dashes. Values are strings, and sizes have no unit.
  options: {auto-compaction-retention: 1h, quota-backend-bytes: "4294967296"}
  resources: {requests: {cpu: 250m, memory: 512Mi}}
  # As operator.pod.
  pod: {}

# Scrape targets and alert rules for the Prometheus operator, and a dashboard for Grafana's sidecar.
monitoring:
  enabled: false
  # The labels by which your Prometheus selects these objects.
  labels: {}
