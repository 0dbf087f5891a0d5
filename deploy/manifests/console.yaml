---
# Source: keydeck/templates/console.yaml
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: keydeck-console
  namespace: keydeck
  labels:
    app.kubernetes.io/name: keydeck-console
    app.kubernetes.io/instance: keydeck
    app.kubernetes.io/version: "0.1.0"
    app.kubernetes.io/managed-by: Helm
spec:
  accessModes: [ReadWriteOnce]
  resources: {requests: {storage: 2Gi}}
---
# Source: keydeck/templates/console.yaml
apiVersion: v1
kind: Service
metadata:
  name: keydeck-console
  namespace: keydeck
  labels:
    app.kubernetes.io/name: keydeck-console
    app.kubernetes.io/instance: keydeck
    app.kubernetes.io/version: "0.1.0"
    app.kubernetes.io/managed-by: Helm
spec:
  selector:
    app.kubernetes.io/name: keydeck-console
    app.kubernetes.io/instance: keydeck
  ports: [{name: http, port: 80, targetPort: http}]
---
# Source: keydeck/templates/console.yaml
apiVersion: apps/v1
kind: Deployment
metadata:
  name: keydeck-console
  namespace: keydeck
  labels:
    app.kubernetes.io/name: keydeck-console
    app.kubernetes.io/instance: keydeck
    app.kubernetes.io/version: "0.1.0"
    app.kubernetes.io/managed-by: Helm
spec:
  replicas: 1
  strategy: {type: Recreate}
  selector:
    matchLabels:
      app.kubernetes.io/name: keydeck-console
      app.kubernetes.io/instance: keydeck
  template:
    metadata:
      labels:
        app.kubernetes.io/name: keydeck-console
        app.kubernetes.io/instance: keydeck
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      imagePullSecrets: []
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        fsGroup: 65532
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: console
          image: keydeck:0.1.0
          imagePullPolicy: IfNotPresent
          command: [keydeck, serve, --no-member, --console-host=0.0.0.0, --console-port=8000]
          args: [--endpoints=https://keydeck:2379]
          env:
            - {name: KEYDECK_ALLOWED_HOSTS, value: "localhost"}
            - {name: KEYDECK_HTTPS, value: "0"}
            - {name: KEYDECK_CLUSTER_CERTIFICATES, value: /etc/etcd/tls}
            - {name: KEYDECK_BEHIND_PROXY, value: "0"}
          ports: [{name: http, containerPort: 8000}]
          readinessProbe: {httpGet: {path: /healthz, port: http}, periodSeconds: 5, timeoutSeconds: 5}
          livenessProbe: {tcpSocket: {port: http}, periodSeconds: 20, failureThreshold: 6}
          resources: {"limits":{"memory":"1Gi"},"requests":{"cpu":"50m","memory":"256Mi"}}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /var/lib/keydeck}
            - {name: tmp, mountPath: /tmp}
            - {name: tls, mountPath: /etc/etcd/tls, readOnly: true}
      volumes:
        - {name: data, persistentVolumeClaim: {claimName: keydeck-console}}
        - {name: tmp, emptyDir: {}}
        - {name: tls, secret: {secretName: keydeck-tls}}
