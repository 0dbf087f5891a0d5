{{- if .Values.console.enabled }}
{{- $labels := dict "part" "keydeck-console" "root" . }}
{{- $console := .Values.console }}
{{- $endpoints := $console.endpoints }}
{{- $certificate := $console.clientCertificate }}
{{- if and $console.etcdCluster (not $endpoints) }}
{{- $endpoints = printf "https://%s-client:2379" $console.etcdCluster }}
{{- $certificate = $certificate | default (printf "%s-client-tls" $console.etcdCluster) }}
{{- end }}
{{- $service := printf "keydeck-console.%s" .Release.Namespace }}
{{- $hosts := list "localhost" "127.0.0.1" "[::1]" "keydeck-console" $service (printf "%s.svc" $service) (printf "%s.svc.cluster.local" $service) }}
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: keydeck-console
  namespace: {{ .Release.Namespace }}
  labels: {{- include "keydeck.labels" $labels | nindent 4 }}
  # It holds the accounts, the audit log and saved backups.
  annotations: {helm.sh/resource-policy: keep}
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
      {{- include "keydeck.pod" (dict "root" . "pod" $console.pod "defaults" dict) | nindent 6 }}
      containers:
        - name: console
          image: {{ .Values.image }}
          imagePullPolicy: {{ .Values.imagePullPolicy }}
          command:
            - sh
            - -c
            - |
              case "$KUBERNETES_SERVICE_HOST" in *:*) host=:: ;; *) host=0.0.0.0 ;; esac
              exec keydeck serve --no-member --console-host=$host --console-port=8000 "$@"
            - keydeck
          args: [{{ required "set console.endpoints to the client URL of a cluster, or console.etcdCluster" $endpoints | printf "--endpoints=%s" | quote }}]
          env:
            - {name: KEYDECK_ALLOWED_HOSTS, value: {{ concat $hosts $console.hosts | join "," | quote }}}
            - {name: KEYDECK_HTTPS, value: {{ ternary "1" "0" $console.https | quote }}}
            - {name: KEYDECK_BEHIND_PROXY, value: {{ ternary "1" "0" $console.https | quote }}}
            {{- if $certificate }}
            - {name: KEYDECK_CLUSTER_CERTIFICATES, value: /etc/etcd/tls}
            {{- end }}
            {{- if $console.etcdCluster }}
            - {name: KEYDECK_MANAGED_CLUSTER, value: {{ .Release.Namespace }}/{{ $console.etcdCluster }}}
            {{- end }}
            {{- if $console.caConfigMap }}
            - {name: SSL_CERT_FILE, value: /etc/keydeck/ca/ca.crt}
            # The public CAs. With only SSL_CERT_FILE, the client for S3 would ignore them.
            - {name: SSL_CERT_DIR, value: /etc/ssl/certs}
            {{- end }}
            {{- range $console.env }}
            - {{ toJson . }}
            {{- end }}
          ports: [{name: http, containerPort: 8000}]
          startupProbe: {httpGet: {path: /readyz, port: http}, periodSeconds: 2, failureThreshold: 300, timeoutSeconds: 5}
          readinessProbe: {httpGet: {path: /readyz, port: http}, periodSeconds: 5, timeoutSeconds: 5}
          livenessProbe: {tcpSocket: {port: http}, periodSeconds: 20, failureThreshold: 6}
          resources: {{ toJson $console.resources }}
          securityContext: {{- include "keydeck.containerSecurity" . | nindent 12 }}
          volumeMounts:
            - {name: data, mountPath: /var/lib/keydeck}
            - {name: tmp, mountPath: /tmp}
            {{- if $certificate }}
            - {name: tls, mountPath: /etc/etcd/tls, readOnly: true}
            {{- end }}
            {{- if $console.caConfigMap }}
            - {name: ca, mountPath: /etc/keydeck/ca, readOnly: true}
            {{- end }}
      volumes:
        - {name: data, persistentVolumeClaim: {claimName: keydeck-console}}
        - {name: tmp, emptyDir: {}}
        {{- with $certificate }}
        - {name: tls, secret: {secretName: {{ . }}, defaultMode: 0440}}
        {{- end }}
        {{- with $console.caConfigMap }}
        - {name: ca, configMap: {name: {{ quote . }}, items: [{key: ca.crt, path: ca.crt}]}}
        {{- end }}
{{- end }}
