{{- if .Values.rbac.kubernetesLocks }}
# Bind it, by a RoleBinding in the application's namespace, to the service accounts of pods whose policy has the backend
# `kubernetes`.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ include "pawl.fullname" . }}-kubernetes-locks
  labels:
    {{- include "pawl.labels" (dict "root" $ "component" "kubernetes-locks") | nindent 4 }}
rules:
  - apiGroups: [coordination.k8s.io]
    resources: [leases]
    verbs: [get, list, watch, create, update, patch, delete]
  # Marks who is bound to it: RBAC knows no prefixes of names, so a ValidatingAdmissionPolicy keeps those who may `lock`
  # to Leases whose name starts with `pawl.`.
  - apiGroups: [pawl.dev]
    resources: [locks]
    verbs: [lock]
{{- end }}
{{- if .Values.admissionPolicies.enabled }}
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: {{ include "pawl.fullname" . }}-kubernetes-locks
  labels:
    {{- include "pawl.labels" (dict "root" $ "component" "kubernetes-locks") | nindent 4 }}
spec:
  failurePolicy: Fail
  matchConstraints:
    resourceRules:
      - apiGroups: [coordination.k8s.io]
        apiVersions: ["*"]
        operations: [CREATE, UPDATE, DELETE]
        resources: [leases]
  matchConditions:
    # One expression, because the API server evaluates every condition, while `&&` stops at the first part that is false. So
    # the authorizer, which may be a slow webhook, is not asked about heartbeats of nodes and elections of the control plane.
    #
    # A Role may exempt Leases by their names, such as that of the application's own leader election. Accounts that may do
    # everything, such as those of cluster administrators, are exempt by that too.
    - name: other-lease-by-who-may-lock
      expression: >-
        (request.userInfo.username.startsWith('system:serviceaccount:') ||
          !request.userInfo.username.startsWith('system:')) &&
        !(request.operation == 'DELETE' ? oldObject : object).metadata.name.startsWith('pawl.') &&
        authorizer.group('pawl.dev').resource('locks').namespace(request.namespace).check('lock').allowed() &&
        !authorizer.group('pawl.dev').resource('locks').namespace(request.namespace).name((request.operation ==
        'DELETE' ? oldObject : object).metadata.name).check('exempt').allowed()
  validations:
    - expression: "false"
      reason: Forbidden
      messageExpression: >-
        'subjects bound to {{ include "pawl.fullname" . }}-kubernetes-locks may write only Leases whose name starts with
        "pawl.", not "' + (request.operation == 'DELETE' ? oldObject : object).metadata.name + '"; to exempt one, grant
        the exempt verb on locks.pawl.dev with its name'
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: {{ include "pawl.fullname" . }}-kubernetes-locks
  labels:
    {{- include "pawl.labels" (dict "root" $ "component" "kubernetes-locks") | nindent 4 }}
spec:
  policyName: {{ include "pawl.fullname" . }}-kubernetes-locks
  validationActions: [Deny]
{{- end }}
