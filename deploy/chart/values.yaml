# The image of the operator and the console. `make image` builds it.
image: keydeck:0.4.0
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
  # A ConfigMap with your company's CAs in the key ca.crt. The console trusts them in addition to
  # the public CAs: for alerts, single sign-on, and PostgreSQL with sslrootcert=system.
  caConfigMap: ""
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

# Scrape targets and alert rules for the Prometheus operator, and a dashboard for Grafana's sidecar.
monitoring:
  enabled: false
  # The labels by which your Prometheus selects these objects.
  labels: {}
