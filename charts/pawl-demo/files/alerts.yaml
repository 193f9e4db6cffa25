# Copied from the chart `pawl` by the test `charts`; `make bless` regenerates it.
# Pawl's alerts, as a rule file for Prometheus. docs/troubleshooting.md has a runbook for each.
# The rules expect the target labels `namespace` and `pod`.
#
# A rule about a lasting problem has a range that is shorter than its `for`. Otherwise a short burst
# would stay in the range for long enough to fire it.
groups:
  - name: pawl.locks
    rules:
      - alert: PawlLeasesLost
        # Only losses that the backend or the network caused. `increase` misses those before a
        # sidecar's first scrape, so all losses of a sidecar count while it is younger than the range.
        expr: |
          sum by (namespace, policy, backend, reason) (
            (
              pawl_leases_lost_total{reason=~"expired|given_up|not_owner|session_lost"} > 0
              and on (instance) time() - process_start_time_seconds < 300
            )
            or
            increase(pawl_leases_lost_total{reason=~"expired|given_up|not_owner|session_lost"}[5m])
          ) > 0
        labels:
          severity: warning
        annotations:
          summary: Applications lost locks of {{ $labels.namespace }}/{{ $labels.policy }}
          description: >-
            {{ $value | printf "%.0f" }} leases were lost in the last five minutes
            ({{ $labels.reason }}), so their work was interrupted. Check {{ $labels.backend }} for
            an outage or a failover, and the sidecars for CPU throttling.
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
          summary: Applications hold locks of {{ $labels.namespace }}/{{ $labels.policy }} for too long
          description: >-
            Pawl ended leases that were not released in time ({{ $labels.reason }}). Look for an
            application that crashed or hangs, or raise the limit in the policy.
          runbook_url: https://github.com/pawl-dev/pawl/blob/main/docs/troubleshooting.md#pawlleasesoverrun
      - alert: PawlWaitersStuck
        # Callers run out of time or pile up, and either nothing is granted or one lease stays the
        # oldest. Standbys have no time limit, and their number in one pod does not grow. Growth is
        # measured from the lowest level that lasted for five minutes, because a pod has no standbys
        # while its application starts.
        expr: |
          (
            sum by (namespace, policy) (max_over_time(pawl_lock_slow_waiters[3m])) > 0
            or
            max by (namespace, policy) (
              pawl_lock_waiters - min_over_time(
                (max_over_time(pawl_lock_waiters[5m]) and pawl_lock_waiters offset 5m)[60m:]
              )
            ) > 10
          )
          unless (
            sum by (namespace, policy) (increase(pawl_lock_acquires_total{result="granted"}[5m])) > 0
            unless
            count by (namespace, policy) (
              min_over_time(pawl_oldest_lease_age_seconds[5m]) > 0 and resets(pawl_oldest_lease_age_seconds[5m]) == 0
            )
          )
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: A lock of {{ $labels.namespace }}/{{ $labels.policy }} seems stuck
          description: >-
            Waiters are piling up, or have used over half of their wait time. Find the holder with
            `kubectl pawl locks -n {{ $labels.namespace }}`.
          runbook_url: https://github.com/pawl-dev/pawl/blob/main/docs/troubleshooting.md#pawlwaitersstuck
      - alert: PawlLimitReached
        expr: |
          sum by (namespace, policy) (increase(pawl_lock_acquires_total{result="limit"}[3m])) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: Sidecars are rejecting requests for {{ $labels.namespace }}/{{ $labels.policy }} with 429
          description: >-
            Too many keys are held, or too many callers are waiting. Find out why locks are not released,
            or raise keys.maxHeld or keys.maxWaiters.
          runbook_url: https://github.com/pawl-dev/pawl/blob/main/docs/troubleshooting.md#pawllimitreached

  - name: pawl.backend
    rules:
      - alert: PawlBackendFailing
        expr: |
          sum by (namespace, policy, backend) (rate(pawl_backend_errors_total[3m]))
          /
          sum by (namespace, policy, backend) (rate(pawl_backend_request_seconds_count[3m]))
          > 0.05
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: Requests to the backend of {{ $labels.namespace }}/{{ $labels.policy }} are failing
          description: >-
            {{ $value | humanizePercentage }} of the requests to {{ $labels.backend }} fail, so
            locks may be refused or lost. The reason label of pawl_backend_errors_total shows the
            cause.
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
          summary: The backend of {{ $labels.namespace }}/{{ $labels.policy }} is down
          description: >-
            Nearly all requests to {{ $labels.backend }} fail. No lock is granted, and held locks
            expire after their ttl. Check the server and the network.
          runbook_url: https://github.com/pawl-dev/pawl/blob/main/docs/troubleshooting.md#pawlbackenddown
      - alert: PawlBackendRecovering
        expr: |
          max by (namespace, policy, backend) (pawl_backend_recovering) > 0
        labels:
          severity: warning
        annotations:
          summary: The backend of {{ $labels.namespace }}/{{ $labels.policy }} is recovering and cannot grant locks
          description: >-
            {{ $labels.backend }} may have lost locks in a crash, a failover or a restore, so Pawl
            waits until those have expired. The pause ends by itself, at the time in the policy's
            BackendReady condition.
          runbook_url: https://github.com/pawl-dev/pawl/blob/main/docs/troubleshooting.md#pawlbackendrecovering
      - alert: PawlBackendMisconfigured
        expr: |
          sum by (namespace, policy, backend, reason) (
            increase(pawl_backend_errors_total{reason=~"config|tls|unsafe|protocol"}[3m])
          ) > 0
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: The backend of {{ $labels.namespace }}/{{ $labels.policy }} is misconfigured
          description: >-
            Sidecars cannot use {{ $labels.backend }} ({{ $labels.reason }}), and retries do not
            help. The policy's BackendReady condition names the password, certificate, permission or
            setting to fix.
          runbook_url: https://github.com/pawl-dev/pawl/blob/main/docs/troubleshooting.md#pawlbackendmisconfigured
      - alert: PawlBackendNeedsAction
        # Whatever stops locks and does not end by itself, and the warnings about something that has
        # broken. Other warnings describe a setup that may be intended. An idle sidecar keeps a
        # finding for up to 11 minutes, so one pod must have reported it in more minutes than that.
        expr: |
          max by (namespace, policy, backend, reason) (
            (
              pawl_backend_finding{fatal="true",reason!="Recovering"}
              or
              pawl_backend_finding{reason=~"BackendFull|ClockImplausible|ClusterSplit|LosslessUnsafe|NodesDown|ReconnectFails|SentinelDisagrees|SweepFails"}
              or
              pawl_backend_finding{backend="postgres",reason="ReplicasUnconfirmed"}
            )
            and count_over_time(pawl_backend_finding[14m:1m]) >= 13
          )
        for: 3m
        labels:
          severity: warning
        annotations:
          summary: The backend of {{ $labels.namespace }}/{{ $labels.policy }} needs action ({{ $labels.reason }})
          description: >-
            A sidecar has reported {{ $labels.reason }} about {{ $labels.backend }} for 15 minutes.
            The policy's BackendReady condition and `pawl status` say what to fix.
          runbook_url: https://github.com/pawl-dev/pawl/blob/main/docs/troubleshooting.md#pawlbackendneedsaction
      - alert: PawlBackendSlow
        expr: |
          histogram_quantile(0.99,
            sum by (namespace, policy, backend, le) (rate(pawl_backend_request_seconds_bucket{operation!="check"}[5m]))
          ) > 1
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: The backend of {{ $labels.namespace }}/{{ $labels.policy }} is slow
          description: >-
            The 99th percentile of the latency of {{ $labels.backend }} is
            {{ $value | humanizeDuration }}. A lock is lost if its renewal comes too late, so check
            the server's load or raise lease.ttl.
          runbook_url: https://github.com/pawl-dev/pawl/blob/main/docs/troubleshooting.md#pawlbackendslow

  - name: pawl.policies
    rules:
      - alert: PawlPolicyRefused
        # The counter reports a new refusal at once. The gauge keeps the alert firing, and also has
        # the refusals from before a pod's first scrape.
        expr: |
          sum by (namespace, pod) (increase(pawl_policy_reloads_total{result="error"}[10m])) > 0
          or
          sum by (namespace, pod) (pawl_policy_files_refused > 0 and pawl_policy_files_refused offset 5m > 0)
        labels:
          severity: warning
        annotations:
          summary: A sidecar rejected a policy in {{ $labels.namespace }}
          description: >-
            The sidecar of the pod {{ $labels.pod }} cannot load a policy, and keeps its last valid
            version. See its log for the reason. If you have upgraded Pawl, restart the pod.
          runbook_url: https://github.com/pawl-dev/pawl/blob/main/docs/troubleshooting.md#pawlpolicyrefused
      - alert: PawlPolicyNotPropagated
        expr: |
          max by (namespace, policy) (pawl_policy_generation) != min by (namespace, policy) (pawl_policy_generation)
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: Sidecars use different versions of {{ $labels.namespace }}/{{ $labels.policy }}
          description: >-
            Generation {{ $value | printf "%.0f" }} of the policy has not reached all pods after
            five minutes. The policy's Propagated condition lists them.
          runbook_url: https://github.com/pawl-dev/pawl/blob/main/docs/troubleshooting.md#pawlpolicynotpropagated
      - alert: PawlMoveStuck
        # The alert gets the namespace of the policy, not that of the operator. The range keeps it
        # firing while the only operator restarts. Sidecars show the other two cases: the operator no
        # longer waits but cannot deliver the policy, or its wait keeps restarting. No ttl explains
        # a move of 90 minutes.
        expr: |
          max by (namespace, policy) (
            label_replace(max_over_time(pawl_operator_move_wait_seconds[2m]), "namespace", "$1", "policy_namespace", "(.+)")
          ) > 15 * 60
          or
          max by (namespace, policy) (
            pawl_lock_acquires_total{result="moving"} and pawl_lock_acquires_total{result="moving"} offset 15m
            unless on (namespace, policy)
            label_replace(max_over_time(pawl_operator_move_wait_seconds[2m]), "namespace", "$1", "policy_namespace", "(.+)")
            or
            count_over_time(pawl_lock_acquires_total{result="moving"}[90m:1m]) >= 89
          )
        labels:
          severity: critical
        annotations:
          summary: The move of {{ $labels.namespace }}/{{ $labels.policy }} is stuck
          description: >-
            No lock is granted until the move is over. The policy's conditions name the pod or the
            error that holds it back.
          runbook_url: https://github.com/pawl-dev/pawl/blob/main/docs/troubleshooting.md#pawlmovestuck

  - name: pawl.operator
    rules:
      - alert: PawlOperatorDown
        expr: |
          absent(pawl_build_info{component="operator"})
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: Pawl's operator is down
          description: >-
            Prometheus has not reached an operator for five minutes. Locks still work, but pods that
            need a sidecar cannot be created, and changes to policies are not delivered.
          runbook_url: https://github.com/pawl-dev/pawl/blob/main/docs/troubleshooting.md#pawloperatordown
      - alert: PawlOperatorLeaders
        expr: |
          sum by (namespace) (pawl_operator_leader) != 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: Pawl's operator in {{ $labels.namespace }} has {{ $value | printf "%.0f" }} leaders
          description: >-
            Exactly one replica must be the leader, which delivers policies and writes their status.
            Check the operator's logs and its Lease.
          runbook_url: https://github.com/pawl-dev/pawl/blob/main/docs/troubleshooting.md#pawloperatorleaders
      - alert: PawlSidecarsMissing
        # Only the leader counts these pods. The other replicas report 0.
        expr: |
          sum by (namespace) (pawl_operator_pods_without_sidecar) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: '{{ $value | printf "%.0f" }} pods reference a policy but have no sidecar'
          description: >-
            These pods cannot take locks, because they were created without Pawl's webhook. The
            policy's Propagated condition lists them. Delete them, so that they are created with a
            sidecar.
          runbook_url: https://github.com/pawl-dev/pawl/blob/main/docs/troubleshooting.md#pawlsidecarsmissing
      - alert: PawlCertificateExpiring
        # Every issuer should have renewed the certificate long before its last hour. The gauge is 0
        # for an operator's first seconds.
        expr: |
          min by (namespace, pod) (pawl_operator_certificate_expiry_timestamp_seconds) - time() < 3600
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: The certificate of Pawl's webhook expires in {{ $value | humanizeDuration }}
          description: >-
            The certificate of the pod {{ $labels.pod }} in {{ $labels.namespace }} was not renewed.
            Once it expires, pods that need a sidecar cannot be created. Check its issuer.
          runbook_url: https://github.com/pawl-dev/pawl/blob/main/docs/troubleshooting.md#pawlcertificateexpiring
