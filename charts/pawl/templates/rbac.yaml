{{- define "pawl.namespacedRules" -}}
- apiGroups: [pawl.dev]
  resources: [lockpolicies]
  verbs: [get, list, watch]
- apiGroups: [pawl.dev]
  resources: [lockpolicies/status]
  verbs: [patch]
# The operator delivers policies to sidecars in ConfigMaps. The {{ include "pawl.operator" . }}-configmaps
# admission policy, if enabled, refuses writes to any other ConfigMap.
- apiGroups: [""]
  resources: [configmaps]
  verbs: [get, list, watch, create, update, delete]
# The operator annotates pods so that the kubelet refreshes their policies, and labels leaders.
# The {{ include "pawl.operator" . }}-pods admission policy, if enabled, allows only Pawl's own
# annotations and label.
- apiGroups: [""]
  resources: [pods]
  verbs: [get, list, watch, patch]
- apiGroups: [events.k8s.io]
  resources: [events]
  verbs: [create, patch]
# The webhook reads a namespace's service mesh annotations. It must preserve their values, because
# the annotations that it sets on a pod override them.
- apiGroups: [""]
  resources: [namespaces]
  verbs: [get]
{{- end -}}
{{- define "pawl.subject" -}}
- kind: ServiceAccount
  name: {{ include "pawl.serviceAccount" . }}
  namespace: {{ .Release.Namespace | toYaml }}
{{- end -}}
{{- if .Values.rbac.create }}
{{- $labels := include "pawl.labels" (dict "root" $ "component" "operator") }}
{{- $publishes := eq .Values.webhook.certificates.mode "self" }}
{{- if or $publishes (not .Values.watchNamespaces) }}
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ include "pawl.operator" . }}
  labels:
    {{- $labels | nindent 4 }}
rules:
  {{- if $publishes }}
  # The operator publishes its CAs in the caBundle of its own webhook configuration.
  - apiGroups: [admissionregistration.k8s.io]
    resources: [mutatingwebhookconfigurations]
    resourceNames: [{{ include "pawl.configuration" . }}]
    verbs: [get, list, watch, update, patch]
  {{- end }}
  {{- if not .Values.watchNamespaces }}
  {{- include "pawl.namespacedRules" . | nindent 2 }}
  {{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: {{ include "pawl.operator" . }}
  labels:
    {{- $labels | nindent 4 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: {{ include "pawl.operator" . }}
subjects:
  {{- include "pawl.subject" . | nindent 2 }}
---
{{- end }}
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ include "pawl.operator" . }}
  namespace: {{ .Release.Namespace | toYaml }}
  labels:
    {{- $labels | nindent 4 }}
rules:
  # Leader election. RBAC cannot restrict `create` to a name.
  - apiGroups: [coordination.k8s.io]
    resources: [leases]
    verbs: [create]
  - apiGroups: [coordination.k8s.io]
    resources: [leases]
    resourceNames: [{{ include "pawl.operator" . }}]
    verbs: [get, update, patch]
  {{- if $publishes }}
  # The operator lists its own pods, and removes the CAs of those that no longer exist.
  - apiGroups: [""]
    resources: [pods]
    verbs: [get, list]
  {{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ include "pawl.operator" . }}
  namespace: {{ .Release.Namespace | toYaml }}
  labels:
    {{- $labels | nindent 4 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: {{ include "pawl.operator" . }}
subjects:
  {{- include "pawl.subject" . | nindent 2 }}
{{- range .Values.watchNamespaces }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ include "pawl.operator" $ }}-policies
  namespace: {{ . | toYaml }}
  labels:
    {{- $labels | nindent 4 }}
rules:
  {{- include "pawl.namespacedRules" $ | nindent 2 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ include "pawl.operator" $ }}-policies
  namespace: {{ . | toYaml }}
  labels:
    {{- $labels | nindent 4 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: {{ include "pawl.operator" $ }}-policies
subjects:
  {{- include "pawl.subject" $ | nindent 2 }}
{{- end }}
{{- end }}
