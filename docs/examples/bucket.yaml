# Locks in an S3 bucket: safe, for jobs that run for seconds or longer, and there is no server to run. The sidecar uses the
# pod's own identity. For an access key, name a Secret with `username` and `password` in `credentialsSecretRef`.
apiVersion: pawl.dev/v1alpha1
kind: LockPolicy
metadata:
  name: deploys
spec:
  purpose: Correctness
  backend:
    bucket:
      url: s3://acme-locks/pawl
      region: eu-west-1
  lease:
    ttl: 30s
  acquire:
    # Two ttls, because a new pod must see the lock of a dead one unchanged for a whole ttl.
    wait: 1m
