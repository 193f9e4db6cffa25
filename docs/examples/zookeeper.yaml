# ZooKeeper: safe, with the ensemble that is there already.
# The Secret `zookeeper` in the same namespace has the keys `username` and `password`; other users cannot touch the locks.
apiVersion: pawl.dev/v1alpha1
kind: LockPolicy
metadata:
  name: shards
spec:
  purpose: Correctness
  backend:
    zookeeper:
      servers: ["zookeeper-0.zookeeper:2181", "zookeeper-1.zookeeper:2181", "zookeeper-2.zookeeper:2181"]
      credentialsSecretRef:
        name: zookeeper
  lease:
    ttl: 10s
  acquire:
    wait: 5s
    order: Fifo
