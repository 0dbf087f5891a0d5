{{- if .Values.cluster.enabled }}
{{- $labels := dict "part" "keydeck" "root" . }}
{{- $cluster := .Values.cluster }}
{{- $domain := printf "keydeck-members.%s.svc" .Release.Namespace }}
{{- $service := printf "keydeck.%s.svc" .Release.Namespace }}
{{- $secret := $cluster.certificate | default "keydeck" }}
{{- $members := list }}
{{- range until (int $cluster.replicas) }}
{{- $members = append $members (printf "keydeck-%d=https://keydeck-%d.%s:2380" . . $domain) }}
{{- end }}
{{- $size := toString (len $members) }}
{{- $earlier := or (lookup "apps/v1" "StatefulSet" .Release.Namespace "keydeck") (lookup "v1" "PersistentVolumeClaim" .Release.Namespace "data-keydeck-0") }}
{{- $installed := $earlier | dig "metadata" "annotations" "keydeck.dev/members" $size }}
{{- if ne $installed $size }}
{{- fail (printf "cluster.replicas must stay %s: a StatefulSet can't add or remove members. Use an EtcdCluster for that." $installed) }}
{{- end }}
{{- /* A StatefulSet restarts its last pod first, whatever the state of the others. */}}
{{- $ready := list }}
{{- range $number := until (len $members) }}
{{- range lookup "v1" "Pod" $.Release.Namespace (printf "keydeck-%d" $number) | dig "status" "conditions" list }}
{{- if and (eq .type "Ready") (eq .status "True") }}{{ $ready = append $ready (add1 $number | toString) }}{{ end }}
{{- end }}
{{- end }}
{{- if and .Release.IsUpgrade (has $size $ready) (lt (len $ready) (len $members)) (eq (len $ready) (div (len $members) 2 | add1)) }}
{{- fail "A member isn't ready, so restarting another one would stop the cluster. Repair it first." }}
{{- end }}
{{- $peers := list }}
{{- range until (int $cluster.replicas) }}
{{- $peers = append $peers (printf "keydeck-%d.%s" . $domain) }}
{{- end }}
{{- $server := concat (list "localhost" "keydeck" $service (printf "%s.cluster.local" $service)) $peers }}
{{- if not $cluster.certificate }}
{{- $ca := genCA "keydeck client CA" 3650 }}
{{- $peerCA := genCA "keydeck peer CA" 3650 }}
{{- /* With authentication, the JSON gateway rejects a client certificate that has a common name. */}}
{{- $pairs := dict "tls" (genSignedCert "keydeck" (list "127.0.0.1") $server 3650 $ca) "client-tls" (genSignedCert "" nil (list "client.invalid") 3650 $ca) "peer-tls" (genSignedCert "keydeck" nil $peers 3650 $peerCA) }}
{{- $isInstalled := or (lookup "v1" "Secret" .Release.Namespace "keydeck-tls") (lookup "apps/v1" "StatefulSet" .Release.Namespace "keydeck") }}
{{- range $kind, $pair := $pairs }}
{{- $found := lookup "v1" "Secret" $.Release.Namespace (printf "keydeck-%s" $kind) }}
{{- if and $isInstalled (not $found) }}
{{- fail (printf "Secret keydeck-%s is missing, and members and clients wouldn't trust a new CA. Restore it, or set cluster.certificate." $kind) }}
{{- end }}
apiVersion: v1
kind: Secret
type: kubernetes.io/tls
immutable: true # `helm template` can't look them up, and would replace the CAs
metadata:
  name: keydeck-{{ $kind }}
  namespace: {{ $.Release.Namespace }}
  labels: {{- include "keydeck.labels" $labels | nindent 4 }}
  annotations: {helm.sh/resource-policy: keep} # like the volumes
{{- if $found }}
data: {{ toJson $found.data }}
{{- else }}
data:
  ca.crt: {{ (ternary $peerCA $ca (eq $kind "peer-tls")).Cert | b64enc }}
  tls.crt: {{ $pair.Cert | b64enc }}
  tls.key: {{ $pair.Key | b64enc }}
{{- end }}
---
{{- end }}
{{- end }}
apiVersion: v1
kind: Service
metadata:
  name: keydeck
  namespace: {{ .Release.Namespace }}
  labels: {{- include "keydeck.labels" $labels | nindent 4 }}
spec:
  selector: {{- include "keydeck.selector" $labels | nindent 4 }}
  ports:
    - {name: client, port: 2379, targetPort: client}
    - {name: metrics, port: 2381, targetPort: metrics}
---
apiVersion: v1
kind: Service
metadata:
  name: keydeck-members
  namespace: {{ .Release.Namespace }}
  labels: {{- include "keydeck.labels" $labels | nindent 4 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {{- include "keydeck.selector" $labels | nindent 4 }}
  ports:
    - {name: client, port: 2379, targetPort: client}
    - {name: peer, port: 2380, targetPort: peer}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: keydeck
  namespace: {{ .Release.Namespace }}
  labels: {{- include "keydeck.labels" $labels | nindent 4 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{- include "keydeck.selector" $labels | nindent 6 }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: keydeck
  namespace: {{ .Release.Namespace }}
  labels: {{- include "keydeck.labels" $labels | nindent 4 }}
  annotations: {keydeck.dev/members: {{ quote $size }}}
spec:
  replicas: {{ $cluster.replicas }}
  serviceName: keydeck-members
  podManagementPolicy: Parallel
  selector:
    matchLabels: {{- include "keydeck.selector" $labels | nindent 6 }}
  template:
    metadata:
      labels: {{- include "keydeck.selector" $labels | nindent 8 }}
    spec:
      automountServiceAccountToken: false
      {{- $term := dict "topologyKey" "kubernetes.io/hostname" "labelSelector" (dict "matchLabels" (include "keydeck.selector" $labels | fromYaml)) }}
      {{- $apart := dict "preferredDuringSchedulingIgnoredDuringExecution" (list (dict "weight" 100 "podAffinityTerm" $term)) }}
      {{- include "keydeck.pod" (dict "root" . "pod" $cluster.pod "defaults" (dict "affinity" (dict "podAntiAffinity" $apart))) | nindent 6 }}
      containers:
        - name: etcd
          image: {{ .Values.image }}
          imagePullPolicy: {{ .Values.imagePullPolicy }}
          # A member without data waits for a request, which is valid for one start. With the other
          # flags, it can neither found nor join a cluster. The token and the directory's name keep out
          # the disks of other installations, whose members have the same names.
          command:
            - sh
            - -ec
            - |
              trap exit TERM
              request=/tmp/initial-cluster-state
              rm -f $request # it was made while the previous server ran
              member=/var/lib/etcd/$POD_NAME-of-{{ $size }}/member
              for found in /var/lib/etcd/keydeck-*/member; do
                [ ! -e $found ] || [ -e $member ] || { echo "This is the disk of another member: $found"; exit 1; }
              done
              has_data() { [ -d $member/wal ] || [ -e $member/keydeck.member ]; }
              has_data || echo "This member has no data. It waits for $request; see docs/guides/kubernetes.md."
              until has_data || [ -s $request ]; do sleep 1; done
              state=existing members=$POD_NAME=https://$POD_NAME.{{ $domain }}:2380
              if [ -s $request ]; then
                read -r state token < $request
                rm $request
                members={{ join "," $members }}
              fi
              exec etcd --initial-cluster-token="${token:-etcd-cluster}" --initial-cluster-state="$state" --initial-cluster="$members" "$@"
            - etcd
            - --name=$(POD_NAME)
            - --data-dir=/var/lib/etcd/$(POD_NAME)-of-{{ $size }}
            - --initial-advertise-peer-urls=https://$(POD_NAME).{{ $domain }}:2380
            - --advertise-client-urls=https://$(POD_NAME).{{ $domain }}:2379
            - --listen-peer-urls=https://0.0.0.0:2380
            - --listen-client-urls=https://0.0.0.0:2379
            - --listen-metrics-urls=http://0.0.0.0:2381
            {{- range $prefix := list "" "peer-" }}
            - --{{ $prefix }}cert-file=/etc/etcd/{{ $prefix }}tls/tls.crt
            - --{{ $prefix }}key-file=/etc/etcd/{{ $prefix }}tls/tls.key
            - --{{ $prefix }}trusted-ca-file=/etc/etcd/{{ $prefix }}tls/ca.crt
            - --{{ $prefix }}client-cert-auth
            {{- end }}
            {{- range $name, $value := $cluster.options }}
            - {{ printf "--%s=%s" $name $value | quote }}
            {{- end }}
          env:
            - {name: POD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            - {name: ETCDCTL_ENDPOINTS, value: "https://127.0.0.1:2379"}
            - {name: ETCDCTL_CACERT, value: /etc/etcd/tls/ca.crt}
            - {name: ETCDCTL_CERT, value: /etc/etcd/tls/tls.crt}
            - {name: ETCDCTL_KEY, value: /etc/etcd/tls/tls.key}
          ports:
            - {name: client, containerPort: 2379}
            - {name: peer, containerPort: 2380}
            - {name: metrics, containerPort: 2381}
          startupProbe: {httpGet: {path: /livez, port: metrics}, periodSeconds: 5, failureThreshold: 120, timeoutSeconds: 5}
          livenessProbe: {httpGet: {path: /livez, port: metrics}, periodSeconds: 10, failureThreshold: 6, timeoutSeconds: 5}
          readinessProbe: {httpGet: {path: /readyz, port: metrics}, periodSeconds: 5, timeoutSeconds: 5}
          resources: {{ toJson $cluster.resources }}
          securityContext: {{- include "keydeck.containerSecurity" . | nindent 12 }}
          volumeMounts:
            - {name: data, mountPath: /var/lib/etcd}
            - {name: tls, mountPath: /etc/etcd/tls, readOnly: true}
            - {name: peer-tls, mountPath: /etc/etcd/peer-tls, readOnly: true}
            - {name: tmp, mountPath: /tmp}
      volumes:
        - {name: tls, secret: {secretName: {{ $secret }}-tls, defaultMode: 0440}}
        - {name: peer-tls, secret: {secretName: {{ $secret }}-peer-tls, defaultMode: 0440}}
        - {name: tmp, emptyDir: {}}
  volumeClaimTemplates:
    - metadata: {name: data, annotations: {keydeck.dev/members: {{ quote $size }}}}
      spec:
        accessModes: [ReadWriteOnce]
        {{- with $cluster.storage.storageClassName }}
        storageClassName: {{ . }}
        {{- end }}
        resources: {requests: {storage: {{ $cluster.storage.size }}}}
{{- end }}
