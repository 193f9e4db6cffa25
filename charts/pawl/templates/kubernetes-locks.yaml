{{- if .Values.rbac.kubernetesLocks }}
# Pods whose policy uses the `kubernetes` backend need this role. Bind it to their service accounts
# with a RoleBinding in the application's namespace.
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
  # This rule only marks the role's subjects. RBAC cannot match a name prefix, so an admission
  # policy, if enabled, lets subjects with the `lock` verb write only Leases named `pawl.*`.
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
    # This is a single expression, because the API server evaluates every condition, while `&&`
    # short-circuits. Node heartbeats and the control plane's leader elections therefore never call
    # the authorizer, which may be a slow webhook.
    #
    # A Role can exempt a Lease by name, for example for the application's own leader election.
    # Accounts with wildcard permissions, such as cluster administrators, are always exempt.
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
