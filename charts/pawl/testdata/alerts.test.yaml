# Unit tests of files/alerts.yaml: `promtool test rules` on this file. For each rule a fault in which it fires, and a state
# in which it is silent.
rule_files:
  - ../files/alerts.yaml
evaluation_interval: 30s

tests:
  # ---- healthy setups, in which no alert may fire at any time
  - name: a standby waits for its leader, or a replica for a long job
    interval: 30s
    input_series:
      - series: pawl_lock_waiters{namespace="shop",pod="a",policy="jobs",backend="redis"}
        values: 1x60
      - series: pawl_lock_slow_waiters{namespace="shop",pod="a",policy="jobs",backend="redis"}
        values: 0x60
      - series: pawl_oldest_lease_age_seconds{namespace="shop",pod="a",policy="jobs",backend="redis"}
        values: 10+30x60
    promql_expr_test:
      - expr: count by (alertname) (count_over_time(ALERTS{alertstate="firing",namespace="shop"}[30m]))
        eval_time: 30m
        exp_samples: []
    alert_rule_test: []
  - name: an ordinary move takes 20 minutes, and then the pods are restarted one by one
    interval: 30s
    input_series:
      - series: pawl_operator_move_wait_seconds{namespace="pawl-system",pod="o",policy_namespace="shop",policy="jobs"}
        values: _x4 0 30 60 0x36 stale
      - series: pawl_policy_generation{namespace="shop",pod="a",policy="jobs"}
        values: 1x3 stale _x39 2x5 stale
      - series: pawl_policy_generation{namespace="shop",pod="b",policy="jobs"}
        values: 1x5 stale _x38 2x8 stale
      - series: pawl_policy_generation{namespace="shop",pod="c",policy="jobs"}
        values: _x48 2x32
      - series: pawl_policy_generation{namespace="shop",pod="d",policy="jobs"}
        values: _x52 2x28
    promql_expr_test:
      - expr: count by (alertname) (count_over_time(ALERTS{alertstate="firing",namespace="shop"}[40m]))
        eval_time: 40m
        exp_samples: []
    alert_rule_test: []
  - name: findings are permanent, or end by themselves, or idle pods remember a rolling restart
    interval: 30s
    input_series:
      - series: pawl_backend_finding{namespace="shop",pod="a",policy="one",backend="redis",reason="ReplicasUnconfirmed",fatal="false"}
        values: 1x80
      - series: pawl_backend_finding{namespace="shop",pod="a",policy="one",backend="redis",reason="EvictionUnsafe",fatal="false"}
        values: 1x80
      - series: pawl_backend_finding{namespace="shop",pod="a",policy="two",backend="postgres",reason="PoolerDetected",fatal="false"}
        values: 1x80
      - series: pawl_backend_finding{namespace="shop",pod="a",policy="two",backend="postgres",reason="Lossless",fatal="false"}
        values: 1x80
      - series: pawl_backend_finding{namespace="shop",pod="a",policy="two",backend="postgres",reason="Recovering",fatal="true"}
        values: 1x80
      - series: pawl_backend_finding{namespace="shop",pod="a",policy="three",backend="redlock",reason="NodeRestarted",fatal="false"}
        values: 1x80
      - series: pawl_backend_finding{namespace="shop",pod="a",policy="three",backend="redlock",reason="NodesDown",fatal="false"}
        values: 1x22 stale
      - series: pawl_backend_finding{namespace="shop",pod="b",policy="three",backend="redlock",reason="NodesDown",fatal="false"}
        values: _x8 1x22 stale
      - series: pawl_backend_finding{namespace="shop",pod="c",policy="three",backend="redlock",reason="NodesDown",fatal="false"}
        values: _x16 1x22 stale
      # A busy pod sees two nodes restart, 12 minutes apart.
      - series: pawl_backend_finding{namespace="shop",pod="d",policy="four",backend="redlock",reason="NodesDown",fatal="false"}
        values: 1x8 stale _x14 1x8 stale
    promql_expr_test:
      - expr: count by (alertname) (count_over_time(ALERTS{alertstate="firing",namespace="shop"}[40m]))
        eval_time: 40m
        exp_samples: []
    alert_rule_test: []
  - name: a leader's Deployment gains a pod every minute
    interval: 30s
    input_series:
      - series: pawl_oldest_lease_age_seconds{namespace="shop",pod="a",policy="jobs",backend="redis"}
        values: 10+30x60
      - series: pawl_lock_waiters{namespace="shop",pod="b",policy="jobs",backend="redis"}
        values: 1x60
      - series: pawl_lock_waiters{namespace="shop",pod="c",policy="jobs",backend="redis"}
        values: _x14 0 1x45
      - series: pawl_lock_waiters{namespace="shop",pod="d",policy="jobs",backend="redis"}
        values: _x16 0 1x43
      - series: pawl_lock_waiters{namespace="shop",pod="e",policy="jobs",backend="redis"}
        values: _x18 0 1x41
      - series: pawl_lock_waiters{namespace="shop",pod="f",policy="jobs",backend="redis"}
        values: _x20 0 1x39
      - series: pawl_lock_waiters{namespace="shop",pod="g",policy="jobs",backend="redis"}
        values: _x22 0 1x37
      - series: pawl_lock_waiters{namespace="shop",pod="h",policy="jobs",backend="redis"}
        values: _x24 0 1x35
      - series: pawl_lock_waiters{namespace="shop",pod="i",policy="jobs",backend="redis"}
        values: _x26 0 1x33
      - series: pawl_lock_waiters{namespace="shop",pod="j",policy="jobs",backend="redis"}
        values: _x28 0 1x31
      - series: pawl_lock_waiters{namespace="shop",pod="k",policy="jobs",backend="redis"}
        values: _x30 0 1x29
      - series: pawl_lock_waiters{namespace="shop",pod="l",policy="jobs",backend="redis"}
        values: _x32 0 1x27
      - series: pawl_lock_waiters{namespace="shop",pod="m",policy="jobs",backend="redis"}
        values: _x34 0 1x25
      - series: pawl_lock_waiters{namespace="shop",pod="n",policy="jobs",backend="redis"}
        values: _x36 0 1x23
    promql_expr_test:
      - expr: count by (alertname) (count_over_time(ALERTS{alertstate="firing",namespace="shop"}[30m]))
        eval_time: 30m
        exp_samples: []
    alert_rule_test: []
  - name: a pod with 32 standbys starts slowly, another restarts them, and a leader steps down
    interval: 30s
    input_series:
      - series: pawl_oldest_lease_age_seconds{namespace="shop",pod="a",policy="jobs",backend="redis"}
        values: 10+30x60
      - series: pawl_lock_waiters{namespace="shop",pod="b",policy="jobs",backend="redis"}
        values: _x10 0x6 32x43
      - series: pawl_lock_waiters{namespace="shop",pod="c",policy="jobs",backend="redis"}
        values: 32x20 0x4 32x34
      - series: pawl_lock_waiters{namespace="shop",pod="d",policy="jobs",backend="redis"}
        values: 0x20 1x39
    promql_expr_test:
      - expr: count by (alertname) (count_over_time(ALERTS{alertstate="firing",namespace="shop"}[30m]))
        eval_time: 30m
        exp_samples: []
    alert_rule_test: []
  - name: a wrong password, a burst at a limit and slow requests each last for one minute
    interval: 30s
    input_series:
      - series: pawl_backend_errors_total{namespace="shop",pod="a",policy="jobs",backend="redis",operation="check",reason="config"}
        values: 0x10 4 6 7x47
      - series: pawl_backend_request_seconds_count{namespace="shop",pod="a",policy="jobs",backend="redis",operation="check"}
        values: 0+1x10 14 16 18+1x47
      - series: pawl_lock_acquires_total{namespace="shop",pod="a",policy="jobs",backend="redis",result="limit"}
        values: 0x10 4 6 7x47
      - series: pawl_backend_request_seconds_bucket{namespace="shop",pod="a",policy="jobs",backend="redis",operation="renew",le="1"}
        values: 0+1x60
      - series: pawl_backend_request_seconds_bucket{namespace="shop",pod="a",policy="jobs",backend="redis",operation="renew",le="2.5"}
        values: 0+1x10 14 16 18+1x47
      - series: pawl_backend_request_seconds_bucket{namespace="shop",pod="a",policy="jobs",backend="redis",operation="renew",le="+Inf"}
        values: 0+1x10 14 16 18+1x47
    promql_expr_test:
      - expr: count by (alertname) (count_over_time(ALERTS{alertstate="firing",namespace="shop"}[30m]))
        eval_time: 30m
        exp_samples: []
    alert_rule_test: []

  # ---- recovery
  - name: Postgres pauses for 105 s after a failover
    interval: 30s
    input_series:
      - series: pawl_backend_recovering{namespace="shop",pod="a",policy="payments",backend="postgres"}
        values: 0x4 1x3 0x10
      - series: pawl_backend_recovering{namespace="shop",pod="b",policy="payments",backend="postgres"}
        values: 0x20
    alert_rule_test:
      - alertname: PawlBackendRecovering
        eval_time: 2m
        exp_alerts: []
      - alertname: PawlBackendRecovering
        eval_time: 2m30s
        exp_alerts:
          - exp_labels: { severity: warning, namespace: shop, policy: payments, backend: postgres }
            exp_annotations:
              summary: The backend of shop/payments is recovering and cannot grant locks
              description: >-
                postgres may have lost locks in a crash, a failover or a restore, so Pawl waits
                until those have expired. The pause ends by itself, at the time in the policy's
                BackendReady condition.
              runbook_url: https://github.com/pawl-dev/pawl/blob/main/docs/troubleshooting.md#pawlbackendrecovering
      - alertname: PawlBackendRecovering
        eval_time: 4m30s
        exp_alerts: []

  # ---- leases
  - name: a Redis that hung cost three leases; what applications gave up themselves does not count
    interval: 30s
    input_series:
      - series: pawl_leases_lost_total{namespace="shop",pod="a",policy="payments",backend="redis",reason="expired"}
        values: 0x10 2x30
      - series: pawl_leases_lost_total{namespace="shop",pod="b",policy="payments",backend="redis",reason="expired"}
        values: 0x10 1x30
      - series: pawl_leases_lost_total{namespace="shop",pod="b",policy="orders",backend="redis",reason="draining"}
        values: 0x10 7x30
      - series: pawl_leases_lost_total{namespace="shop",pod="b",policy="orders",backend="redis",reason="max_hold"}
        values: 0x10 7x30
    alert_rule_test:
      - alertname: PawlLeasesLost
        eval_time: 4m
        exp_alerts: []
      - alertname: PawlLeasesLost
        eval_time: 5m
        exp_alerts: []
      - alertname: PawlLeasesLost
        eval_time: 5m30s
        exp_alerts: &PawlLeasesLost
          - exp_labels: { severity: warning, namespace: shop, policy: payments, backend: redis, reason: expired }
            exp_annotations:
              summary: Applications lost locks of shop/payments
              description: >-
                3 leases were lost in the last five minutes (expired), so their work was
                interrupted. Check redis for an outage or a failover, and the sidecars for CPU
                throttling.
              runbook_url: https://github.com/pawl-dev/pawl/blob/main/docs/troubleshooting.md#pawlleaseslost
      - alertname: PawlLeasesLost
        eval_time: 10m
        exp_alerts: *PawlLeasesLost
      - alertname: PawlLeasesLost
        eval_time: 10m30s
        exp_alerts: []
      # It is over five minutes later.
      - alertname: PawlLeasesLost
        eval_time: 12m
        exp_alerts: []
  - name: a pod loses three leases before its first scrape; the losses of an old pod do not count
    interval: 30s
    input_series:
      - series: pawl_leases_lost_total{namespace="shop",instance="a",policy="payments",backend="redis",reason="expired"}
        values: _x20 3x20
      - series: process_start_time_seconds{namespace="shop",instance="a"}
        values: _x20 580x20
      - series: pawl_leases_lost_total{namespace="shop",instance="b",policy="payments",backend="redis",reason="expired"}
        values: _x20 7x20
      - series: process_start_time_seconds{namespace="shop",instance="b"}
        values: _x20 0x20
    alert_rule_test:
      - alertname: PawlLeasesLost
        eval_time: 10m
        exp_alerts: *PawlLeasesLost
      - alertname: PawlLeasesLost
        eval_time: 14m30s
        exp_alerts: *PawlLeasesLost
      - alertname: PawlLeasesLost
        eval_time: 15m
        exp_alerts: []
  - name: a sidecar loses three leases, and then restarts
    interval: 30s
    input_series:
      - series: pawl_leases_lost_total{namespace="shop",instance="a",policy="payments",backend="redis",reason="expired"}
        values: 0x19 3 0x20
      - series: process_start_time_seconds{namespace="shop",instance="a"}
        values: 0x20 610x20
    alert_rule_test:
      - alertname: PawlLeasesLost
        eval_time: 12m
        exp_alerts: *PawlLeasesLost
  - name: an application hangs and its leases end at maxHold; a drain is nobody's fault
    interval: 30s
    input_series:
      - series: pawl_leases_lost_total{namespace="shop",pod="a",policy="payments",backend="redis",reason="max_hold"}
        values: 0x10 1x60
      - series: pawl_leases_lost_total{namespace="shop",pod="a",policy="payments",backend="redis",reason="draining"}
        values: 0x10 5x60
    alert_rule_test:
      - alertname: PawlLeasesOverrun
        eval_time: 8m
        exp_alerts: []
      - alertname: PawlLeasesOverrun
        eval_time: 10m
        exp_alerts: []
      - alertname: PawlLeasesOverrun
        eval_time: 10m30s
        exp_alerts: &PawlLeasesOverrun
          - exp_labels: { severity: info, namespace: shop, policy: payments, reason: max_hold }
            exp_annotations:
              summary: Applications hold locks of shop/payments for too long
              description: >-
                Pawl ended leases that were not released in time (max_hold). Look for an application
                that crashed or hangs, or raise the limit in the policy.
              runbook_url: https://github.com/pawl-dev/pawl/blob/main/docs/troubleshooting.md#pawlleasesoverrun
      - alertname: PawlLeasesOverrun
        eval_time: 20m
        exp_alerts: *PawlLeasesOverrun
      - alertname: PawlLeasesOverrun
        eval_time: 20m30s
        exp_alerts: []
  - name: callers wait for a lock that nobody gives back; where grants go on, waiting is normal
    interval: 30s
    input_series:
      - series: pawl_lock_slow_waiters{namespace="shop",pod="a",policy="payments",backend="redis"}
        values: 0x10 3x40 stale
      - series: pawl_lock_acquires_total{namespace="shop",pod="a",policy="payments",backend="redis",result="granted"}
        values: 0+1x10 10x40
      - series: pawl_lock_slow_waiters{namespace="shop",pod="a",policy="orders",backend="redis"}
        values: 8x50
      - series: pawl_lock_acquires_total{namespace="shop",pod="a",policy="orders",backend="redis",result="granted"}
        values: 0+5x50
    alert_rule_test:
      - alertname: PawlWaitersStuck
        eval_time: 12m
        exp_alerts: []
      - alertname: PawlWaitersStuck
        eval_time: 14m30s
        exp_alerts: []
      - alertname: PawlWaitersStuck
        eval_time: 15m
        exp_alerts: &PawlWaitersStuck
          - exp_labels: { severity: warning, namespace: shop, policy: payments }
            exp_annotations:
              summary: A lock of shop/payments seems stuck
              description: >-
                Waiters are piling up, or have used over half of their wait time. Find the holder
                with `kubectl pawl locks -n shop`.
              runbook_url: https://github.com/pawl-dev/pawl/blob/main/docs/troubleshooting.md#pawlwaitersstuck
      - alertname: PawlWaitersStuck
        eval_time: 28m30s
        exp_alerts: *PawlWaitersStuck
      - alertname: PawlWaitersStuck
        eval_time: 29m
        exp_alerts: []
  - name: the callers that wait for a stuck key move between pods
    interval: 30s
    input_series:
      - series: pawl_lock_slow_waiters{namespace="shop",pod="a",policy="payments",backend="redis"}
        values: 3x5 0x5 3x5 0x5 3x5
      - series: pawl_lock_slow_waiters{namespace="shop",pod="b",policy="payments",backend="redis"}
        values: 0x5 3x5 0x5 3x5 0x5
    alert_rule_test:
      - alertname: PawlWaitersStuck
        eval_time: 13m
        exp_alerts: *PawlWaitersStuck
  - name: one key is stuck while others are granted; a queue whose holders change is normal
    interval: 30s
    input_series:
      - series: pawl_lock_slow_waiters{namespace="shop",pod="b",policy="payments",backend="redis"}
        values: 3x40
      - series: pawl_oldest_lease_age_seconds{namespace="shop",pod="a",policy="payments",backend="redis"}
        values: 10+30x40
      - series: pawl_lock_acquires_total{namespace="shop",pod="c",policy="payments",backend="redis",result="granted"}
        values: 0+100x40
      - series: pawl_lock_slow_waiters{namespace="shop",pod="a",policy="orders",backend="redis"}
        values: 8x40
      - series: pawl_oldest_lease_age_seconds{namespace="shop",pod="a",policy="orders",backend="redis"}
        values: 1+30x5 1+30x5 1+30x5 1+30x5 1+30x5 1+30x5
      - series: pawl_lock_acquires_total{namespace="shop",pod="a",policy="orders",backend="redis",result="granted"}
        values: 0+5x40
    alert_rule_test:
      - alertname: PawlWaitersStuck
        eval_time: 15m
        exp_alerts: *PawlWaitersStuck
  - name: one lease stays while 240 callers without a time limit pile up in 20 minutes
    interval: 30s
    input_series:
      - series: pawl_oldest_lease_age_seconds{namespace="shop",pod="a",policy="payments",backend="redis"}
        values: 10+30x40
      - series: pawl_lock_waiters{namespace="shop",pod="a",policy="payments",backend="redis"}
        values: 0+6x40
      - series: pawl_lock_slow_waiters{namespace="shop",pod="a",policy="payments",backend="redis"}
        values: 0x40
      - series: pawl_lock_acquires_total{namespace="shop",pod="a",policy="payments",backend="redis",result="granted"}
        values: 0+100x40
    alert_rule_test:
      - alertname: PawlWaitersStuck
        eval_time: 10m
        exp_alerts: []
      - alertname: PawlWaitersStuck
        eval_time: 12m
        exp_alerts: *PawlWaitersStuck
      - alertname: PawlWaitersStuck
        eval_time: 20m
        exp_alerts: *PawlWaitersStuck
  - name: a holder hangs, and 240 callers use up the threads of another pod at once
    interval: 30s
    input_series:
      - series: pawl_oldest_lease_age_seconds{namespace="shop",pod="a",policy="payments",backend="redis"}
        values: 0x20 10+30x140
      - series: pawl_lock_waiters{namespace="shop",pod="b",policy="payments",backend="redis"}
        values: 0x20 240x140
    alert_rule_test:
      - alertname: PawlWaitersStuck
        eval_time: 15m
        exp_alerts: []
      - alertname: PawlWaitersStuck
        eval_time: 16m
        exp_alerts: *PawlWaitersStuck
      - alertname: PawlWaitersStuck
        eval_time: 69m
        exp_alerts: *PawlWaitersStuck
      - alertname: PawlWaitersStuck
        eval_time: 71m
        exp_alerts: []
  - name: a queue grows, but its holders change
    interval: 30s
    input_series:
      - series: pawl_oldest_lease_age_seconds{namespace="shop",pod="a",policy="payments",backend="redis"}
        values: 1+30x5 1+30x5 1+30x5 1+30x5 1+30x5 1+30x5 1+30x5
      - series: pawl_lock_waiters{namespace="shop",pod="a",policy="payments",backend="redis"}
        values: 0+6x40
      - series: pawl_lock_acquires_total{namespace="shop",pod="a",policy="payments",backend="redis",result="granted"}
        values: 0+5x40
    alert_rule_test:
      - alertname: PawlWaitersStuck
        eval_time: 20m
        exp_alerts: []
  - name: requests are refused at maxHeld for ten minutes
    interval: 30s
    input_series:
      - series: pawl_lock_acquires_total{namespace="shop",pod="a",policy="payments",backend="redis",result="limit"}
        values: 0x4 1+1x20 21x10
      - series: pawl_lock_acquires_total{namespace="shop",pod="a",policy="payments",backend="redis",result="held"}
        values: 0+9x40
    alert_rule_test:
      - alertname: PawlLimitReached
        eval_time: 4m
        exp_alerts: []
      - alertname: PawlLimitReached
        eval_time: 7m
        exp_alerts: []
      - alertname: PawlLimitReached
        eval_time: 7m30s
        exp_alerts: &PawlLimitReached
          - exp_labels: { severity: warning, namespace: shop, policy: payments }
            exp_annotations:
              summary: Sidecars are rejecting requests for shop/payments with 429
              description: >-
                Too many keys are held, or too many callers are waiting. Find out why locks are not
                released, or raise keys.maxHeld or keys.maxWaiters.
              runbook_url: https://github.com/pawl-dev/pawl/blob/main/docs/troubleshooting.md#pawllimitreached

      - alertname: PawlLimitReached
        eval_time: 15m
        exp_alerts: *PawlLimitReached
      - alertname: PawlLimitReached
        eval_time: 15m30s
        exp_alerts: []
  # ---- backends
  - name: one in ten calls fails
    interval: 30s
    input_series:
      - series: pawl_backend_request_seconds_count{namespace="shop",pod="a",policy="payments",backend="redis",operation="acquire"}
        values: 0+100x80
      - series: pawl_backend_errors_total{namespace="shop",pod="a",policy="payments",backend="redis",operation="acquire",reason="timeout"}
        values: 0x10 0+10x30 300x38
    alert_rule_test:
      - alertname: PawlBackendFailing
        eval_time: 5m
        exp_alerts: []
      - alertname: PawlBackendFailing
        eval_time: 12m
        exp_alerts: []
      - alertname: PawlBackendFailing
        eval_time: 12m30s
        exp_alerts: &PawlBackendFailing
          - exp_labels: { severity: warning, namespace: shop, policy: payments, backend: redis }
            exp_annotations:
              summary: Requests to the backend of shop/payments are failing
              description: >-
                10% of the requests to redis fail, so locks may be refused or lost. The reason label
                of pawl_backend_errors_total shows the cause.
              runbook_url: https://github.com/pawl-dev/pawl/blob/main/docs/troubleshooting.md#pawlbackendfailing
      - alertname: PawlBackendFailing
        eval_time: 23m
        exp_alerts: []
      - alertname: PawlBackendDown
        eval_time: 16m
        exp_alerts: []
  - name: one call in fifty fails, as they do now and then
    interval: 30s
    input_series:
      - series: pawl_backend_request_seconds_count{namespace="shop",pod="a",policy="payments",backend="redis",operation="acquire"}
        values: 0+100x60
      - series: pawl_backend_errors_total{namespace="shop",pod="a",policy="payments",backend="redis",operation="acquire",reason="timeout"}
        values: 0+2x60
    alert_rule_test:
      - alertname: PawlBackendFailing
        eval_time: 20m
        exp_alerts: []
  - name: the backend is gone for three minutes
    interval: 30s
    input_series:
      - series: pawl_backend_request_seconds_count{namespace="shop",pod="a",policy="payments",backend="postgres",operation="renew"}
        values: 0+20x40
      - series: pawl_backend_errors_total{namespace="shop",pod="a",policy="payments",backend="postgres",operation="renew",reason="connection"}
        values: 0x10 20+20x8 180x20
    alert_rule_test:
      - alertname: PawlBackendDown
        eval_time: 4m
        exp_alerts: []
      - alertname: PawlBackendDown
        eval_time: 7m30s
        exp_alerts: []
      - alertname: PawlBackendDown
        eval_time: 8m
        exp_alerts: &PawlBackendDown
          - exp_labels: { severity: critical, namespace: shop, policy: payments, backend: postgres }
            exp_annotations:
              summary: The backend of shop/payments is down
              description: >-
                Nearly all requests to postgres fail. No lock is granted, and held locks expire
                after their ttl. Check the server and the network.
              runbook_url: https://github.com/pawl-dev/pawl/blob/main/docs/troubleshooting.md#pawlbackenddown
      - alertname: PawlBackendDown
        eval_time: 9m30s
        exp_alerts: *PawlBackendDown
      - alertname: PawlBackendDown
        eval_time: 10m
        exp_alerts: []
      - alertname: PawlBackendDown
        eval_time: 14m
        exp_alerts: []
  - name: a password was changed at the server only; a timeout is no matter of configuration
    interval: 30s
    input_series:
      - series: pawl_backend_errors_total{namespace="shop",pod="a",policy="payments",backend="redis",operation="check",reason="config"}
        values: 0x10 1+1x30
      - series: pawl_backend_errors_total{namespace="shop",pod="a",policy="orders",backend="redis",operation="check",reason="timeout"}
        values: 0+1x40
    alert_rule_test:
      - alertname: PawlBackendMisconfigured
        eval_time: 5m
        exp_alerts: []
      - alertname: PawlBackendMisconfigured
        eval_time: 10m
        exp_alerts: []
      - alertname: PawlBackendMisconfigured
        eval_time: 10m30s
        exp_alerts: &PawlBackendMisconfigured
          - exp_labels: { severity: critical, namespace: shop, policy: payments, backend: redis, reason: config }
            exp_annotations:
              summary: The backend of shop/payments is misconfigured
              description: >-
                Sidecars cannot use redis (config), and retries do not help. The policy's BackendReady
                condition names the password, certificate, permission or setting to fix.
              runbook_url: https://github.com/pawl-dev/pawl/blob/main/docs/troubleshooting.md#pawlbackendmisconfigured
      - alertname: PawlBackendMisconfigured
        eval_time: 23m
        exp_alerts: *PawlBackendMisconfigured
      - alertname: PawlBackendMisconfigured
        eval_time: 23m30s
        exp_alerts: []
  - name: calls take two seconds; another backend's take 20 ms, and its slow look at itself does not count
    interval: 30s
    input_series:
      - series: pawl_backend_request_seconds_bucket{namespace="shop",pod="a",policy="payments",backend="redis",operation="acquire",le="1"}
        values: 0+0x60
      - series: pawl_backend_request_seconds_bucket{namespace="shop",pod="a",policy="payments",backend="redis",operation="acquire",le="2.5"}
        values: 0+10x60
      - series: pawl_backend_request_seconds_bucket{namespace="shop",pod="a",policy="payments",backend="redis",operation="acquire",le="+Inf"}
        values: 0+10x60
      - series: pawl_backend_request_seconds_bucket{namespace="shop",pod="a",policy="orders",backend="postgres",operation="acquire",le="0.025"}
        values: 0+10x60
      - series: pawl_backend_request_seconds_bucket{namespace="shop",pod="a",policy="orders",backend="postgres",operation="acquire",le="+Inf"}
        values: 0+10x60
      - series: pawl_backend_request_seconds_bucket{namespace="shop",pod="a",policy="orders",backend="postgres",operation="check",le="5"}
        values: 0+10x60
      - series: pawl_backend_request_seconds_bucket{namespace="shop",pod="a",policy="orders",backend="postgres",operation="check",le="+Inf"}
        values: 0+10x60
    alert_rule_test:
      - alertname: PawlBackendSlow
        eval_time: 9m
        exp_alerts: []
      - alertname: PawlBackendSlow
        eval_time: 10m
        exp_alerts: []
      - alertname: PawlBackendSlow
        eval_time: 10m30s
        exp_alerts: &PawlBackendSlow
          - exp_labels: { severity: warning, namespace: shop, policy: payments, backend: redis }
            exp_annotations:
              summary: The backend of shop/payments is slow
              description: >-
                The 99th percentile of the latency of redis is 2.485s. A lock is lost if its renewal
                comes too late, so check the server's load or raise lease.ttl.
              runbook_url: https://github.com/pawl-dev/pawl/blob/main/docs/troubleshooting.md#pawlbackendslow

      - alertname: PawlBackendSlow
        eval_time: 34m30s
        exp_alerts: *PawlBackendSlow
      - alertname: PawlBackendSlow
        eval_time: 35m
        exp_alerts: []
  - name: a password was changed, a standby is away, and a Redis has lost its only replica
    interval: 30s
    input_series:
      - series: pawl_backend_finding{namespace="shop",pod="a",policy="payments",backend="postgres",reason="ReconnectFails",fatal="false"}
        values: 1x50 stale
      - series: pawl_backend_finding{namespace="shop",pod="b",policy="payments",backend="postgres",reason="ReconnectFails",fatal="false"}
        values: _x10 1x40 stale
      - series: pawl_backend_finding{namespace="shop",pod="a",policy="orders",backend="postgres",reason="ReplicasUnconfirmed",fatal="false"}
        values: _x20 1x60
      - series: pawl_backend_finding{namespace="shop",pod="a",policy="jobs",backend="redis",reason="ReplicasUnconfirmed",fatal="true"}
        values: _x20 1x60
    promql_expr_test:
      - expr: count by (policy, reason) (ALERTS{alertname="PawlBackendNeedsAction",alertstate="firing"})
        eval_time: 26m
        exp_samples:
          - { labels: '{policy="orders",reason="ReplicasUnconfirmed"}', value: 1 }
          - { labels: '{policy="jobs",reason="ReplicasUnconfirmed"}', value: 1 }
    alert_rule_test:
      - alertname: PawlBackendNeedsAction
        eval_time: 14m30s
        exp_alerts: []
      - alertname: PawlBackendNeedsAction
        eval_time: 15m
        exp_alerts:
          - exp_labels: { severity: warning, namespace: shop, policy: payments, backend: postgres, reason: ReconnectFails }
            exp_annotations:
              summary: The backend of shop/payments needs action (ReconnectFails)
              description: >-
                A sidecar has reported ReconnectFails about postgres for 15 minutes. The policy's
                BackendReady condition and `pawl status` say what to fix.
              runbook_url: https://github.com/pawl-dev/pawl/blob/main/docs/troubleshooting.md#pawlbackendneedsaction
  # ---- policies
  - name: a file is refused from a pod's start, and another only until its Secret is mounted
    interval: 30s
    input_series:
      - series: pawl_policy_files_refused{namespace="shop",pod="a"}
        values: 1x60 0x10
      - series: pawl_policy_files_refused{namespace="shop",pod="b"}
        values: 1x4 0x66
    promql_expr_test:
      - expr: sum by (pod) (count_over_time(ALERTS{alertname="PawlPolicyRefused"}[35m]))
        eval_time: 35m
        exp_samples:
          - { labels: '{pod="a"}', value: 51 }
    alert_rule_test: []
  - name: a sidecar read a policy that it cannot use
    interval: 30s
    input_series:
      - series: pawl_policy_reloads_total{namespace="shop",pod="a",result="error"}
        values: 0x10 1x40
      - series: pawl_policy_reloads_total{namespace="shop",pod="b",result="ok"}
        values: 0+1x50
    alert_rule_test:
      - alertname: PawlPolicyRefused
        eval_time: 5m
        exp_alerts: []
      - alertname: PawlPolicyRefused
        eval_time: 5m
        exp_alerts: []
      - alertname: PawlPolicyRefused
        eval_time: 5m30s
        exp_alerts: &PawlPolicyRefused
          - exp_labels: { severity: warning, namespace: shop, pod: a }
            exp_annotations:
              summary: A sidecar rejected a policy in shop
              description: >-
                The sidecar of the pod a cannot load a policy, and keeps its last valid version. See its
                log for the reason. If you have upgraded Pawl, restart the pod.
              runbook_url: https://github.com/pawl-dev/pawl/blob/main/docs/troubleshooting.md#pawlpolicyrefused
      - alertname: PawlPolicyRefused
        eval_time: 15m
        exp_alerts: *PawlPolicyRefused
      - alertname: PawlPolicyRefused
        eval_time: 15m30s
        exp_alerts: []
  - name: one sidecar stays at generation 4; for a minute all policies do
    interval: 30s
    input_series:
      - series: pawl_policy_generation{namespace="shop",pod="a",policy="payments"}
        values: 4x10 5x40
      - series: pawl_policy_generation{namespace="shop",pod="b",policy="payments"}
        values: 4x50
      - series: pawl_policy_generation{namespace="shop",pod="a",policy="orders"}
        values: 1x10 2x40
      - series: pawl_policy_generation{namespace="shop",pod="b",policy="orders"}
        values: 1x12 2x38
      - series: pawl_policy_generation{namespace="other",pod="b",policy="orders"}
        values: 7x50
    alert_rule_test:
      - alertname: PawlPolicyNotPropagated
        eval_time: 8m
        exp_alerts: []
      - alertname: PawlPolicyNotPropagated
        eval_time: 10m
        exp_alerts: []
      - alertname: PawlPolicyNotPropagated
        eval_time: 10m30s
        exp_alerts: &PawlPolicyNotPropagated
          - exp_labels: { severity: warning, namespace: shop, policy: payments }
            exp_annotations:
              summary: Sidecars use different versions of shop/payments
              description: >-
                Generation 5 of the policy has not reached all pods after five minutes. The policy's
                Propagated condition lists them.
              runbook_url: https://github.com/pawl-dev/pawl/blob/main/docs/troubleshooting.md#pawlpolicynotpropagated

      - alertname: PawlPolicyNotPropagated
        eval_time: 30m
        exp_alerts: *PawlPolicyNotPropagated
      - alertname: PawlPolicyNotPropagated
        eval_time: 30m30s
        exp_alerts: []
  - name: a move waits for a pod for 25 minutes, while the only operator is replaced
    interval: 30s
    input_series:
      - series: pawl_operator_move_wait_seconds{namespace="pawl-system",pod="a",policy_namespace="shop",policy="payments"}
        values: 0+30x36 stale
      - series: pawl_operator_move_wait_seconds{namespace="pawl-system",pod="b",policy_namespace="shop",policy="payments"}
        values: _x39 1170+30x11 0x2 stale
      # A policy of the same name has a ttl of an hour, and its move only waits for that.
      - series: pawl_operator_move_wait_seconds{namespace="pawl-system",pod="a",policy_namespace="other",policy="payments"}
        values: 0 30 60 0x57
    promql_expr_test:
      - expr: count_over_time(ALERTS{alertname="PawlMoveStuck"}[30m])
        eval_time: 30m
        exp_samples:
          - labels: '{alertname="PawlMoveStuck",alertstate="firing",namespace="shop",policy="payments",severity="critical"}'
            value: 24
    alert_rule_test:
      - alertname: PawlMoveStuck
        eval_time: 15m
        exp_alerts: []
      - alertname: PawlMoveStuck
        eval_time: 19m
        exp_alerts:
          - exp_labels: { severity: critical, namespace: shop, policy: payments }
            exp_annotations:
              summary: The move of shop/payments is stuck
              description: >-
                No lock is granted until the move is over. The policy's conditions name the pod or
                the error that holds it back.
              runbook_url: https://github.com/pawl-dev/pawl/blob/main/docs/troubleshooting.md#pawlmovestuck
      - alertname: PawlMoveStuck
        eval_time: 27m30s
        exp_alerts: []
  - name: sidecars still refuse locks after the operator's wait, or the wait keeps restarting
    interval: 1m
    input_series:
      - series: pawl_lock_acquires_total{namespace="shop",pod="a",policy="undelivered",backend="none",result="moving"}
        values: 0+1x100
      - series: pawl_operator_move_wait_seconds{namespace="pawl-system",pod="a",policy_namespace="shop",policy="undelivered"}
        values: 0 0 stale
      - series: pawl_lock_acquires_total{namespace="shop",pod="a",policy="restarting",backend="none",result="moving"}
        values: 0+1x100
      - series: pawl_operator_move_wait_seconds{namespace="pawl-system",pod="a",policy_namespace="shop",policy="restarting"}
        values: 0x100
      # This one has the longest possible ttl, and its pod learns of the end a minute late.
      - series: pawl_lock_acquires_total{namespace="shop",pod="a",policy="ordinary",backend="none",result="moving"}
        values: 0+1x63 stale
      - series: pawl_operator_move_wait_seconds{namespace="pawl-system",pod="a",policy_namespace="shop",policy="ordinary"}
        values: 0x62 stale
    alert_rule_test:
      - alertname: PawlMoveStuck
        eval_time: 14m
        exp_alerts: []
    promql_expr_test:
      - expr: count by (policy) (ALERTS{alertname="PawlMoveStuck"})
        eval_time: 16m
        exp_samples:
          - { labels: '{policy="undelivered"}', value: 1 }
      - expr: count by (policy) (count_over_time(ALERTS{alertname="PawlMoveStuck"}[100m]))
        eval_time: 100m
        exp_samples:
          - { labels: '{policy="undelivered"}', value: 1 }
          - { labels: '{policy="restarting"}', value: 1 }
  # ---- operator
  - name: the operator is gone; sidecars alone do not count
    interval: 30s
    input_series:
      - series: pawl_build_info{namespace="pawl-system",component="operator",version="0.1.0"}
        values: 1x10 stale
      - series: pawl_build_info{namespace="shop",component="sidecar",version="0.1.0"}
        values: 1x60
    alert_rule_test:
      - alertname: PawlOperatorDown
        eval_time: 9m
        exp_alerts: []
      - alertname: PawlOperatorDown
        eval_time: 10m
        exp_alerts: []
      - alertname: PawlOperatorDown
        eval_time: 10m30s
        exp_alerts: &PawlOperatorDown
          - exp_labels: { severity: critical, component: operator }
            exp_annotations:
              summary: Pawl's operator is down
              description: >-
                Prometheus has not reached an operator for five minutes. Locks still work, but pods
                that need a sidecar cannot be created, and changes to policies are not delivered.
              runbook_url: https://github.com/pawl-dev/pawl/blob/main/docs/troubleshooting.md#pawloperatordown
      - alertname: PawlOperatorDown
        eval_time: 59m30s
        exp_alerts: *PawlOperatorDown
  - name: nobody leads; a change of the leader takes less
    interval: 30s
    input_series:
      - series: pawl_operator_leader{namespace="pawl-system",pod="a"}
        values: 1x10 0x40
      - series: pawl_operator_leader{namespace="pawl-system",pod="b"}
        values: 0x12 1x8 0x30
    alert_rule_test:
      - alertname: PawlOperatorLeaders
        eval_time: 7m
        exp_alerts: []
      - alertname: PawlOperatorLeaders
        eval_time: 15m30s
        exp_alerts: []
      - alertname: PawlOperatorLeaders
        eval_time: 16m
        exp_alerts: &PawlOperatorLeaders
          - exp_labels: { severity: warning, namespace: pawl-system }
            exp_annotations:
              summary: Pawl's operator in pawl-system has 0 leaders
              description: >-
                Exactly one replica must be the leader, which delivers policies and writes their
                status. Check the operator's logs and its Lease.
              runbook_url: https://github.com/pawl-dev/pawl/blob/main/docs/troubleshooting.md#pawloperatorleaders
      - alertname: PawlOperatorLeaders
        eval_time: 31m
        exp_alerts: *PawlOperatorLeaders
      - alertname: PawlOperatorLeaders
        eval_time: 31m30s
        exp_alerts: []
  - name: two lead
    interval: 30s
    input_series:
      - series: pawl_operator_leader{namespace="pawl-system",pod="a"}
        values: 1x40
      - series: pawl_operator_leader{namespace="pawl-system",pod="b"}
        values: 0x4 1x40
    alert_rule_test:
      - alertname: PawlOperatorLeaders
        eval_time: 7m
        exp_alerts: []
      - alertname: PawlOperatorLeaders
        eval_time: 7m30s
        exp_alerts: &PawlOperatorLeaders2
          - exp_labels: { severity: warning, namespace: pawl-system }
            exp_annotations:
              summary: Pawl's operator in pawl-system has 2 leaders
              description: >-
                Exactly one replica must be the leader, which delivers policies and writes their
                status. Check the operator's logs and its Lease.
              runbook_url: https://github.com/pawl-dev/pawl/blob/main/docs/troubleshooting.md#pawloperatorleaders
      - alertname: PawlOperatorLeaders
        eval_time: 25m
        exp_alerts: *PawlOperatorLeaders2
      - alertname: PawlOperatorLeaders
        eval_time: 25m30s
        exp_alerts: []
  - name: two pods were created while no webhook answered; one that is replaced within minutes is not reported
    interval: 30s
    input_series:
      - series: pawl_operator_pods_without_sidecar{namespace="pawl-system",pod="a"}
        values: 0x2 1x4 0x4 2x30
      - series: pawl_operator_pods_without_sidecar{namespace="pawl-system",pod="b"}
        values: 0x40
    alert_rule_test:
      - alertname: PawlSidecarsMissing
        eval_time: 11m
        exp_alerts: []
      - alertname: PawlSidecarsMissing
        eval_time: 11m
        exp_alerts: []
      - alertname: PawlSidecarsMissing
        eval_time: 11m30s
        exp_alerts: &PawlSidecarsMissing
          - exp_labels: { severity: warning, namespace: pawl-system }
            exp_annotations:
              summary: 2 pods reference a policy but have no sidecar
              description: >-
                These pods cannot take locks, because they were created without Pawl's webhook. The
                policy's Propagated condition lists them. Delete them, so that they are created with
                a sidecar.
              runbook_url: https://github.com/pawl-dev/pawl/blob/main/docs/troubleshooting.md#pawlsidecarsmissing
      - alertname: PawlSidecarsMissing
        eval_time: 26m30s
        exp_alerts: *PawlSidecarsMissing
      - alertname: PawlSidecarsMissing
        eval_time: 27m
        exp_alerts: []
  - name: a certificate ends in half an hour; another lives for a day
    interval: 30s
    input_series:
      - series: pawl_operator_certificate_expiry_timestamp_seconds{namespace="pawl-system",pod="a"}
        values: 4200x40
      - series: pawl_operator_certificate_expiry_timestamp_seconds{namespace="pawl-system",pod="b"}
        values: 90000x40
    alert_rule_test:
      - alertname: PawlCertificateExpiring
        eval_time: 9m
        exp_alerts: []
      - alertname: PawlCertificateExpiring
        eval_time: 15m
        exp_alerts: []
      - alertname: PawlCertificateExpiring
        eval_time: 15m30s
        exp_alerts: &PawlCertificateExpiring
          - exp_labels: { severity: critical, namespace: pawl-system, pod: a }
            exp_annotations:
              summary: The certificate of Pawl's webhook expires in 54m 30s
              description: >-
                The certificate of the pod a in pawl-system was not renewed. Once it expires, pods
                that need a sidecar cannot be created. Check its issuer.
              runbook_url: https://github.com/pawl-dev/pawl/blob/main/docs/troubleshooting.md#pawlcertificateexpiring
      - alertname: PawlCertificateExpiring
        eval_time: 25m30s
        exp_alerts: []
  - name: an operator is scraped before it has loaded its certificate
    interval: 30s
    input_series:
      - series: pawl_operator_certificate_expiry_timestamp_seconds{namespace="pawl-system",pod="a"}
        values: 0 0 90000x20
    alert_rule_test:
      - alertname: PawlCertificateExpiring
        eval_time: 30s
        exp_alerts: []
