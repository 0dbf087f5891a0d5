{{- define "keydeck.labels" -}}
app.kubernetes.io/name: {{ .part }}
app.kubernetes.io/instance: {{ .root.Release.Name }}
app.kubernetes.io/version: {{ .root.Chart.AppVersion | quote }}
{{- end }}

{{- define "keydeck.selector" -}}
app.kubernetes.io/name: {{ .part }}
app.kubernetes.io/instance: {{ .root.Release.Name }}
{{- end }}

{{/* The fields of a pod's spec that the values `pod` can replace or add. */}}
{{- define "keydeck.pod" -}}
{{- $id := int64 .root.Values.userId }}
{{- $security := dict "runAsNonRoot" true "runAsUser" $id "runAsGroup" $id "fsGroup" $id "fsGroupChangePolicy" "OnRootMismatch" "seccompProfile" (dict "type" "RuntimeDefault") }}
{{- $fields := merge (dict "enableServiceLinks" false "imagePullSecrets" .root.Values.imagePullSecrets "securityContext" $security) .defaults }}
{{- range $name, $value := .pod }}
{{- $_ := set $fields $name $value }}
{{- end }}
{{- toYaml $fields }}
{{- end }}

{{- define "keydeck.containerSecurity" -}}
allowPrivilegeEscalation: false
readOnlyRootFilesystem: true
capabilities: {drop: [ALL]}
{{- end }}
