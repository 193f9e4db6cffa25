# A pod on the node's network, with a sidecar that is written by hand: see docs/injection.md.
# The policy `nightly` needs `sidecar.auth: Token`, because every process of the node reaches the port.
# The operator does not watch this pod, so a move of the policy waits until you restart the pod.
apiVersion: v1
kind: Pod
metadata:
  name: agent
spec:
  hostNetwork: true
  initContainers:
    - name: locks
      image: ghcr.io/pawl-dev/pawl-sidecar:0.2.0
      imagePullPolicy: Never  # Remove this line if the image is in your own registry.
      restartPolicy: Always
      env:
        - { name: PAWL_POLICIES, value: /etc/pawl/policies }
        - { name: PAWL_UNTRUSTED_POLICIES, value: "true" }
        - { name: PAWL_LISTEN, value: "127.0.0.1:24600" }
        - { name: PAWL_ADMIN, value: "127.0.0.1:24601" }
        - { name: PAWL_TOKEN_FILE, value: /var/run/pawl/token }
        - { name: PAWL_SHARED_FILES, value: "true" }
        - { name: PAWL_DRAIN_TIMEOUT, value: 3s }
      startupProbe: { exec: { command: [/pawl-sidecar, --probe] }, timeoutSeconds: 10, failureThreshold: 6 }
      volumeMounts:
        - { name: policies, mountPath: /etc/pawl/policies }
        - { name: token, mountPath: /var/run/pawl }
  containers:
    - name: agent
      image: registry.example.org/agent:1
      env:
        - { name: PAWL_URL, value: "http://127.0.0.1:24600" }
        - { name: PAWL_TOKEN_FILE, value: /var/run/pawl/token }
      volumeMounts:
        - { name: token, mountPath: /var/run/pawl, readOnly: true }
  volumes:
    - { name: policies, configMap: { name: pawl-policy-nightly } }     # the operator makes one for each policy
    - { name: token, emptyDir: { medium: Memory } }
