{{- if .Values.operator.enabled }}
{{- $labels := dict "part" "keydeck-operator" "root" . }}
{{- $kind := ternary "ClusterRole" "Role" (empty .Values.operator.namespace) }}
{{- $scope := .Values.operator.namespace }}
{{- $account := .Values.operator.pod.serviceAccountName | default "keydeck-operator" }}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: keydeck-operator
  namespace: {{ .Release.Namespace }}
  labels: {{- include "keydeck.labels" $labels | nindent 4 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: {{ $kind }}
metadata:
  name: keydeck-operator
  {{- if $scope }}
  namespace: {{ $scope }}
  {{- end }}
  labels: {{- include "keydeck.labels" $labels | nindent 4 }}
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
  # So that a rolling change and a drain share the disruption budget.
  - apiGroups: [""]
    resources: [pods/eviction]
    verbs: [create]
  # To read the output of `etcd --version` in a new image.
  - apiGroups: [""]
    resources: [pods/log]
    verbs: [get]
  - apiGroups: [""]
    resources: [events]
    verbs: [create]
  {{- if not $scope }}
  # To notice that the node of a member's volume is gone.
  - apiGroups: [""]
    resources: [nodes]
    verbs: [get]
  {{- end }}
  - apiGroups: [policy]
    resources: [poddisruptionbudgets]
    verbs: [get, create, patch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: {{ $kind }}Binding
metadata:
  name: keydeck-operator
  {{- if $scope }}
  namespace: {{ $scope }}
  {{- end }}
  labels: {{- include "keydeck.labels" $labels | nindent 4 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: {{ $kind }}, name: keydeck-operator}
subjects: [{kind: ServiceAccount, name: {{ $account }}, namespace: {{ .Release.Namespace }}}]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: keydeck-operator-lease
  namespace: {{ .Release.Namespace }}
  labels: {{- include "keydeck.labels" $labels | nindent 4 }}
rules:
  - apiGroups: [coordination.k8s.io]
    resources: [leases]
    verbs: [create]
  - apiGroups: [coordination.k8s.io]
    resources: [leases]
    resourceNames: [keydeck-operator]
    verbs: [get, update, patch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: keydeck-operator-lease
  namespace: {{ .Release.Namespace }}
  labels: {{- include "keydeck.labels" $labels | nindent 4 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: keydeck-operator-lease}
subjects: [{kind: ServiceAccount, name: {{ $account }}, namespace: {{ .Release.Namespace }}}]
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: keydeck-operator
  namespace: {{ .Release.Namespace }}
  labels: {{- include "keydeck.labels" $labels | nindent 4 }}
spec:
  replicas: {{ .Values.operator.replicas }}
  selector:
    matchLabels: {{- include "keydeck.selector" $labels | nindent 6 }}
  template:
    metadata:
      labels: {{- include "keydeck.selector" $labels | nindent 8 }}
    spec:
      {{- include "keydeck.pod" (dict "root" . "pod" .Values.operator.pod "defaults" (dict "serviceAccountName" $account)) | nindent 6 }}
      containers:
        - name: operator
          image: {{ .Values.image }}
          imagePullPolicy: {{ .Values.imagePullPolicy }}
          command: [python, -m, kvserver.operator]
          {{- if $scope }}
          args: [--namespace={{ $scope }}]
          {{- end }}
          env:
            - {name: KEYDECK_IMAGE, value: {{ .Values.image | quote }}}
            - {name: POD_NAMESPACE, valueFrom: {fieldRef: {fieldPath: metadata.namespace}}}
          ports: [{name: metrics, containerPort: 8080}]
          startupProbe: {httpGet: {path: /metrics, port: metrics}, periodSeconds: 2, failureThreshold: 150, timeoutSeconds: 5}
          livenessProbe: {httpGet: {path: /metrics, port: metrics}, periodSeconds: 10, failureThreshold: 6, timeoutSeconds: 5}
          resources: {{ toJson .Values.operator.resources }}
          securityContext: {{- include "keydeck.containerSecurity" . | nindent 12 }}
          volumeMounts: [{name: tmp, mountPath: /tmp}]
      volumes: [{name: tmp, emptyDir: {}}]
{{- end }}
