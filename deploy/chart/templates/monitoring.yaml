{{- if .Values.monitoring.enabled }}
{{- $labels := dict "part" "keydeck" "root" . }}
{{- $extra := .Values.monitoring.labels }}
# The members of every EtcdCluster.
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: keydeck-members
  namespace: {{ .Release.Namespace }}
  labels: {{- merge (include "keydeck.labels" $labels | fromYaml) $extra | toYaml | nindent 4 }}
spec:
  namespaceSelector: {any: true}
  selector: {matchExpressions: [{key: keydeck.dev/cluster, operator: Exists}]}
  podTargetLabels: [keydeck.dev/cluster]
  podMetricsEndpoints:
    - port: metrics
      relabelings: [{sourceLabels: [__meta_kubernetes_pod_name], targetLabel: instance}]
---
# Their continuous backups. The name becomes the label `job`, which an alert uses.
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: keydeck-backup
  namespace: {{ .Release.Namespace }}
  labels: {{- merge (include "keydeck.labels" $labels | fromYaml) $extra | toYaml | nindent 4 }}
spec:
  namespaceSelector: {any: true}
  selector: {matchLabels: {keydeck.dev/task: continuous-backup}}
  podMetricsEndpoints: [{port: metrics}]
---
# The operator. Its metrics have the namespace of their EtcdCluster.
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: keydeck-operator
  namespace: {{ .Release.Namespace }}
  labels: {{- merge (include "keydeck.labels" $labels | fromYaml) $extra | toYaml | nindent 4 }}
spec:
  namespaceSelector: {any: true}
  selector: {matchLabels: {app.kubernetes.io/name: keydeck-operator}}
  podMetricsEndpoints: [{port: metrics, honorLabels: true}]
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: keydeck
  namespace: {{ .Release.Namespace }}
  labels: {{- merge (include "keydeck.labels" $labels | fromYaml) $extra | toYaml | nindent 4 }}
spec: {{- .Files.Get "files/alerts.yaml" | nindent 2 }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: keydeck-dashboard
  namespace: {{ .Release.Namespace }}
  labels: {{- merge (dict "grafana_dashboard" "1") (include "keydeck.labels" $labels | fromYaml) $extra | toYaml | nindent 4 }}
data:
  keydeck.json: {{ .Files.Get "files/dashboard.json" | fromJson | toJson | quote }}
{{- end }}
