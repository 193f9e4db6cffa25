# Locks in an etcd cluster: safe, with one renewal for all locks of a sidecar. Every member is listed, so that another one
# serves when one is down. The Secret `etcd` in the same namespace has `username`, `password` and `ca.crt`.
apiVersion: pawl.dev/v1alpha1
kind: LockPolicy
metadata:
  name: shipments
spec:
  purpose: Correctness
  backend:
    etcd:
      endpoints:
        - https://etcd-0.etcd:2379
        - https://etcd-1.etcd:2379
        - https://etcd-2.etcd:2379
      credentialsSecretRef:
        name: etcd
      tls:
        caSecretRef:
          name: etcd
  lease:
    ttl: 10s
