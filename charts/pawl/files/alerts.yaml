# Alert rules of Pawl, as a rule file of Prometheus. docs/troubleshooting.md tells what to do; testdata/alerts.test.yaml shows for
# each rule a fault in which it fires and a state in which it is silent (promtool).
#
# Sidecars are scraped by pod and operators by Service, with the target labels `namespace` and `pod`. Policies are told apart
# by `namespace` and `policy`.
groups:
  - name: pawl.locks
    rules:
      - alert: PawlLeasesLost
        # What the backend or the network took away, not what the application gave up.
        expr: |
          sum by (namespace, policy, backend, reason) (
            increase(pawl_leases_lost_total{reason=~"expired|given_up|not_owner|session_lost"}[5m])
          ) > 0
        labels:
          severity: warning
        annotations:
          summary: Leases of {{ $labels.namespace }}/{{ $labels.policy }} were lost
          description: >-
            {{ $value | printf "%.0f" }} leases of the policy {{ $labels.policy }} in {{ $labels.namespace }} ended in five
            minutes without their holder's will ({{ $labels.reason }}). The backend {{ $labels.backend }} did not answer in
            time, forgot them, or a sidecar stood still.
          runbook_url: https://github.com/pawl-dev/pawl/blob/main/docs/troubleshooting.md#pawlleaseslost
      - alert: PawlLeasesOverrun
        expr: |
          sum by (namespace, policy, reason) (
            increase(pawl_leases_lost_total{reason=~"idle|max_hold|not_renewed"}[15m])
          ) > 0
        for: 5m
        labels:
          severity: info
        annotations:
          summary: Applications keep leases of {{ $labels.namespace }}/{{ $labels.policy }} too long
          description: >-
            Leases of the policy {{ $labels.policy }} in {{ $labels.namespace }} ended at a limit ({{ $labels.reason }}):
            applications die, hang, or work longer than the policy lets them.
          runbook_url: https://github.com/pawl-dev/pawl/blob/main/docs/troubleshooting.md#pawlleasesoverrun
      - alert: PawlWaitersStuck
        # Callers wait all the time, and either nothing is granted or one lease stays the oldest.
        expr: |
          min_over_time((sum by (namespace, policy) (pawl_lock_waiters))[5m:]) > 0
          unless (
            sum by (namespace, policy) (increase(pawl_lock_acquires_total{result="granted"}[5m])) > 0
            unless
            count by (namespace, policy) (
              min_over_time(pawl_oldest_lease_age_seconds[5m]) > 0 and resets(pawl_oldest_lease_age_seconds[5m]) == 0
            )
          )
        # Before the second scrape of a pod no increase is known, so waiters alone are no reason.
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: A lock of {{ $labels.namespace }}/{{ $labels.policy }} seems stuck
          description: >-
            {{ $value | printf "%.0f" }} callers have waited for locks of the policy {{ $labels.policy }} in
            {{ $labels.namespace }} for ten minutes. A lease was held for all that time, or none was granted.
          runbook_url: https://github.com/pawl-dev/pawl/blob/main/docs/troubleshooting.md#pawlwaitersstuck
      - alert: PawlLimitReached
        expr: |
          sum by (namespace, policy) (increase(pawl_lock_acquires_total{result="limit"}[5m])) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: Requests for locks of {{ $labels.namespace }}/{{ $labels.policy }} are refused at a limit
          description: >-
            Sidecars refuse requests for locks of the policy {{ $labels.policy }} in {{ $labels.namespace }} with 429, because
            too many keys are held or too many callers wait.
          runbook_url: https://github.com/pawl-dev/pawl/blob/main/docs/troubleshooting.md#pawllimitreached

  - name: pawl.backend
    rules:
      - alert: PawlBackendFailing
        expr: |
          sum by (namespace, policy, backend) (rate(pawl_backend_errors_total[5m]))
          /
          sum by (namespace, policy, backend) (rate(pawl_backend_request_seconds_count[5m]))
          > 0.05
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: Calls to the backend of {{ $labels.namespace }}/{{ $labels.policy }} fail
          description: >-
            {{ $value | humanizePercentage }} of the calls to {{ $labels.backend }} for the policy {{ $labels.policy }} in
            {{ $labels.namespace }} fail.
          runbook_url: https://github.com/pawl-dev/pawl/blob/main/docs/troubleshooting.md#pawlbackendfailing
      - alert: PawlBackendDown
        expr: |
          sum by (namespace, policy, backend) (rate(pawl_backend_errors_total[2m]))
          /
          sum by (namespace, policy, backend) (rate(pawl_backend_request_seconds_count[2m]))
          > 0.9
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: The backend of {{ $labels.namespace }}/{{ $labels.policy }} does not answer
          description: >-
            Nearly all calls to {{ $labels.backend }} for the policy {{ $labels.policy }} in {{ $labels.namespace }} fail: no
            lock is given, and those that are held end with their ttl.
          runbook_url: https://github.com/pawl-dev/pawl/blob/main/docs/troubleshooting.md#pawlbackenddown
      - alert: PawlBackendRecovering
        expr: |
          max by (namespace, policy, backend) (pawl_backend_recovering) > 0
        labels:
          severity: warning
        annotations:
          summary: The backend of {{ $labels.namespace }}/{{ $labels.policy }} grants no locks while it recovers
          description: >-
            {{ $labels.backend }} may have lost locks in a crash, a failover or a restore. No lock of the policy
            {{ $labels.policy }} in {{ $labels.namespace }} is granted until those have expired. The condition BackendReady of
            the policy says when that is.
          runbook_url: https://github.com/pawl-dev/pawl/blob/main/docs/troubleshooting.md#pawlbackendrecovering
      - alert: PawlBackendMisconfigured
        expr: |
          sum by (namespace, policy, backend, reason) (
            increase(pawl_backend_errors_total{reason=~"config|tls|unsafe|protocol"}[10m])
          ) > 0
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: The backend of {{ $labels.namespace }}/{{ $labels.policy }} cannot be used as it is set up
          description: >-
            {{ $labels.backend }} refuses the policy {{ $labels.policy }} in {{ $labels.namespace }}, or is refused
            ({{ $labels.reason }}): a password, a certificate, a right or a setting. The condition BackendReady of the policy
            names it.
          runbook_url: https://github.com/pawl-dev/pawl/blob/main/docs/troubleshooting.md#pawlbackendmisconfigured
      - alert: PawlBackendSlow
        expr: |
          histogram_quantile(0.99,
            sum by (namespace, policy, backend, le) (rate(pawl_backend_request_seconds_bucket{operation!="check"}[10m]))
          ) > 1
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: The backend of {{ $labels.namespace }}/{{ $labels.policy }} is slow
          description: >-
            One in a hundred calls to {{ $labels.backend }} for the policy {{ $labels.policy }} in {{ $labels.namespace }}
            takes longer than {{ $value | humanizeDuration }}. Renewals that come late cost leases.
          runbook_url: https://github.com/pawl-dev/pawl/blob/main/docs/troubleshooting.md#pawlbackendslow

  - name: pawl.policies
    rules:
      - alert: PawlPolicyRefused
        expr: |
          sum by (namespace, pod) (increase(pawl_policy_reloads_total{result="error"}[10m])) > 0
        labels:
          severity: warning
        annotations:
          summary: A sidecar refused a policy in {{ $labels.namespace }}
          description: >-
            The sidecar of {{ $labels.pod }} in {{ $labels.namespace }} read a policy that it cannot use and goes on with the
            last good one.
          runbook_url: https://github.com/pawl-dev/pawl/blob/main/docs/troubleshooting.md#pawlpolicyrefused
      - alert: PawlPolicyNotPropagated
        expr: |
          max by (namespace, policy) (pawl_policy_generation) != min by (namespace, policy) (pawl_policy_generation)
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: Sidecars serve different versions of {{ $labels.namespace }}/{{ $labels.policy }}
          description: >-
            For five minutes the sidecars of {{ $labels.namespace }} have not agreed on the generation of the policy
            {{ $labels.policy }}; the newest is {{ $value | printf "%.0f" }}.
          runbook_url: https://github.com/pawl-dev/pawl/blob/main/docs/troubleshooting.md#pawlpolicynotpropagated

  - name: pawl.operator
    rules:
      - alert: PawlOperatorDown
        expr: |
          absent(pawl_build_info{component="operator"})
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: No operator of Pawl runs
          description: >-
            No operator has been scraped for five minutes. Locks go on, but pods that ask for a sidecar cannot be created and
            policies are not brought to anybody.
          runbook_url: https://github.com/pawl-dev/pawl/blob/main/docs/troubleshooting.md#pawloperatordown
      - alert: PawlOperatorLeaders
        expr: |
          sum by (namespace) (pawl_operator_leader) != 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $value | printf \"%.0f\" }} operators of Pawl in {{ $labels.namespace }} lead"
          description: >-
            One operator has to lead, and {{ $value | printf "%.0f" }} do. Without a leader no policy gets a status or reaches
            a pod.
          runbook_url: https://github.com/pawl-dev/pawl/blob/main/docs/troubleshooting.md#pawloperatorleaders
      - alert: PawlSidecarsMissing
        # The leader counts, and the others say 0.
        expr: |
          sum by (namespace) (pawl_operator_pods_without_sidecar) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $value | printf \"%.0f\" }} pods name a policy and have no sidecar"
          description: >-
            The operator in {{ $labels.namespace }} sees {{ $value | printf "%.0f" }} pods that name a policy and were created
            without a sidecar. Their applications cannot lock. The condition Propagated of the policy names them.
          runbook_url: https://github.com/pawl-dev/pawl/blob/main/docs/troubleshooting.md#pawlsidecarsmissing
      - alert: PawlCertificateExpiring
        # The operator's own live for a day and are renewed long before; cert-manager's and yours are to be renewed earlier.
        expr: |
          min by (namespace, pod) (pawl_operator_certificate_expiry_timestamp_seconds) - time() < 3600
        labels:
          severity: critical
        annotations:
          summary: The certificate of Pawl's webhook ends in {{ $value | humanizeDuration }}
          description: >-
            {{ $labels.pod }} in {{ $labels.namespace }} serves the webhook with a certificate that was not renewed. When it
            ends, pods that ask for a sidecar cannot be created.
          runbook_url: https://github.com/pawl-dev/pawl/blob/main/docs/troubleshooting.md#pawlcertificateexpiring
