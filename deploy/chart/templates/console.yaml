{{- if .Values.console.enabled }}
{{- $labels := dict "part" "keydeck-console" "root" . }}
{{- $console := .Values.console }}
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: keydeck-console
  namespace: {{ .Release.Namespace }}
  labels: {{- include "keydeck.labels" $labels | nindent 4 }}
spec:
  accessModes: [ReadWriteOnce]
  {{- with $console.storage.storageClassName }}
  storageClassName: {{ . }}
  {{- end }}
  resources: {requests: {storage: {{ $console.storage.size }}}}
---
apiVersion: v1
kind: Service
metadata:
  name: keydeck-console
  namespace: {{ .Release.Namespace }}
  labels: {{- include "keydeck.labels" $labels | nindent 4 }}
spec:
  selector: {{- include "keydeck.selector" $labels | nindent 4 }}
  ports: [{name: http, port: 80, targetPort: http}]
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: keydeck-console
  namespace: {{ .Release.Namespace }}
  labels: {{- include "keydeck.labels" $labels | nindent 4 }}
spec:
  replicas: 1
  strategy: {type: Recreate}
  selector:
    matchLabels: {{- include "keydeck.selector" $labels | nindent 6 }}
  template:
    metadata:
      labels: {{- include "keydeck.selector" $labels | nindent 8 }}
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      imagePullSecrets: {{ toJson .Values.imagePullSecrets }}
      securityContext: {{- include "keydeck.podSecurity" . | nindent 8 }}
      containers:
        - name: console
          image: {{ .Values.image }}
          imagePullPolicy: {{ .Values.imagePullPolicy }}
          command: [keydeck, serve, --no-member, --console-host=0.0.0.0, --console-port=8000]
          args: [--endpoints={{ required "console.endpoints names the first cluster's members" $console.endpoints }}]
          env:
            - {name: KEYDECK_ALLOWED_HOSTS, value: {{ join "," $console.hosts | quote }}}
            - {name: KEYDECK_HTTPS, value: {{ ternary "1" "0" $console.https | quote }}}
            {{- if $console.clientCertificate }}
            - {name: KEYDECK_CLUSTER_CERTIFICATES, value: /etc/etcd/tls}
            {{- end }}
            - {name: KEYDECK_BEHIND_PROXY, value: {{ ternary "1" "0" $console.https | quote }}}
          ports: [{name: http, containerPort: 8000}]
          readinessProbe: {httpGet: {path: /healthz, port: http}, periodSeconds: 5, timeoutSeconds: 5}
          livenessProbe: {tcpSocket: {port: http}, periodSeconds: 20, failureThreshold: 6}
          resources: {{ toJson $console.resources }}
          securityContext: {{- include "keydeck.containerSecurity" . | nindent 12 }}
          volumeMounts:
            - {name: data, mountPath: /var/lib/keydeck}
            - {name: tmp, mountPath: /tmp}
            {{- if $console.clientCertificate }}
            - {name: tls, mountPath: /etc/etcd/tls, readOnly: true}
            {{- end }}
      volumes:
        - {name: data, persistentVolumeClaim: {claimName: keydeck-console}}
        - {name: tmp, emptyDir: {}}
        {{- with $console.clientCertificate }}
        - {name: tls, secret: {secretName: {{ . }}}}
        {{- end }}
{{- end }}
