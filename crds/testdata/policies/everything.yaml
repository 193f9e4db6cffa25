apiVersion: pawl.dev/v1alpha1
kind: LockPolicy
metadata:
  name: everything
spec:
  purpose: Efficiency
  backend:
    redlock:
      nodes:
        - url: rediss://10.0.0.1:6379/1
        - url: rediss://redis.example.com:6380
        - url: rediss://[2001:db8::7]:6379
      nodeTimeout: 100ms
      credentialsSecretRef:
        name: redis
      tls:
        caSecretRef:
          name: redis-ca
  lease:
    ttl: 30s
    maxTtl: 10m
    renew: Manual
    maxHold: 12h
    minHold: 1s
    lockDelay: 1s500ms
    retain: 0s
    idle: 5m
  acquire:
    wait: 5s
    maxWait: 30m
    order: Any
    retry:
      initial: 10ms
      max: 1m
      factor: 3
      jitter: Full
  keys:
    prefix: "payments/v2:"
    allow: ["account/*", "orders/**", "nightly-*"]
    log: ["nightly-*"]
    maxHeld: 500
    maxWaiters: 100000
  sidecar:
    auth: Token
    resources:
      requests:
        cpu: 10m
        memory: 16Mi
        ephemeral-storage: 16Mi
      limits:
        cpu: "1"
        memory: 64Mi
        ephemeral-storage: 128Mi
