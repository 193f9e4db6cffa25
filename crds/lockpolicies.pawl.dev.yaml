# Generated from the types in crds/src; the test `definition` checks it, and `make bless` regenerates it.
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: lockpolicies.pawl.dev
spec:
  group: pawl.dev
  names:
    categories:
    - pawl
    kind: LockPolicy
    plural: lockpolicies
    shortNames:
    - lp
    singular: lockpolicy
  scope: Namespaced
  versions:
  - additionalPrinterColumns:
    - description: Whether the policy is accepted, its backend is reachable, and every bound sidecar has loaded it
      jsonPath: .status.conditions[?(@.type=="Ready")].status
      name: Ready
      type: string
    - description: Backend that stores the locks
      jsonPath: .status.backend
      name: Backend
      type: string
    - description: Order in which waiters get a key
      jsonPath: .spec.acquire.order
      name: Order
      type: string
    - description: Default time to live of a lease
      jsonPath: .spec.lease.ttl
      name: TTL
      type: string
    - description: Number of pods that are bound to the policy
      jsonPath: .status.pods.bound
      name: Pods
      type: integer
    - description: Time since the policy was created
      jsonPath: .metadata.creationTimestamp
      name: Age
      type: date
    - description: Why the policy is not ready
      jsonPath: .status.conditions[?(@.status=="False")].reason
      name: Reason
      type: string
    - description: Details of the Ready condition
      jsonPath: .status.conditions[?(@.type=="Ready")].message
      name: Message
      priority: 1
      type: string
    name: v1alpha1
    schema:
      openAPIV3Schema:
        description: "A LockPolicy configures locking for the pods that reference it: which backend stores the locks, how long leases last, how callers queue and which keys they may lock."
        properties:
          spec:
            description: Which backend stores the locks, how long leases last, and which keys may be locked.
            properties:
              acquire:
                default:
                  maxWait: 1m
                  order: Fifo
                  retry:
                    factor: 2
                    initial: 50ms
                    jitter: Full
                    max: 2s
                  wait: 0s
                description: How callers queue for a key.
                properties:
                  maxWait:
                    default: 1m
                    description: Maximum wait that a caller may request without an event stream. 0s to 1h. Default 1m.
                    maxLength: 28
                    minLength: 2
                    pattern: ^([0-9]{1,5}(h|m|s|ms)){1,4}$
                    type: string
                  order:
                    default: Fifo
                    description: "Which waiter gets the key next. Fifo is first come, first served, across all pods. Any is the fastest: waiters in the pod that holds the key may overtake others, up to 16 times in a row. redlock has no queue across its nodes and requires Any. Default Fifo."
                    enum:
                    - Fifo
                    - Any
                    type: string
                  retry:
                    default:
                      factor: 2
                      initial: 50ms
                      jitter: Full
                      max: 2s
                    description: Backoff between attempts. It applies after backend errors, and to waiters that the backend cannot notify.
                    properties:
                      factor:
                        default: 2
                        description: Factor by which the upper bound grows with each retry. 1 to 10. Default 2.
                        format: int64
                        maximum: 10
                        minimum: 1
                        type: integer
                      initial:
                        default: 50ms
                        description: Upper bound of the first delay. 1ms to 1m, and at most max. Default 50ms.
                        maxLength: 28
                        minLength: 2
                        pattern: ^([0-9]{1,5}(h|m|s|ms)){1,4}$
                        type: string
                      jitter:
                        default: Full
                        description: How each delay is randomized. Full draws it uniformly between 0 and its upper bound, so that callers that failed together do not retry together. None uses exactly the upper bound. redlock requires Full. Default Full.
                        enum:
                        - Full
                        - None
                        type: string
                      max:
                        default: 2s
                        description: Upper bound of every delay. 1ms to 1m. Default 2s.
                        maxLength: 28
                        minLength: 2
                        pattern: ^([0-9]{1,5}(h|m|s|ms)){1,4}$
                        type: string
                    type: object
                    x-kubernetes-validations:
                    - fieldPath: .initial
                      message: must be between 1ms and 1m
                      reason: FieldValueInvalid
                      rule: "!has(self.initial) || (duration(self.initial) >= duration('1ms') && duration(self.initial) <= duration('1m'))"
                    - fieldPath: .max
                      message: must be between 1ms and 1m
                      reason: FieldValueInvalid
                      rule: "!has(self.max) || (duration(self.max) >= duration('1ms') && duration(self.max) <= duration('1m'))"
                    - fieldPath: .initial
                      message: must not be longer than retry.max
                      reason: FieldValueInvalid
                      rule: duration(self.initial) <= duration(self.max)
                  wait:
                    default: 0s
                    description: How long an acquire waits in the queue if the caller does not specify a wait. With 0s, it returns immediately. 0s to maxWait. Default 0s.
                    maxLength: 28
                    minLength: 2
                    pattern: ^([0-9]{1,5}(h|m|s|ms)){1,4}$
                    type: string
                type: object
                x-kubernetes-validations:
                - fieldPath: .wait
                  message: must be between 0s and 1h
                  reason: FieldValueInvalid
                  rule: "!has(self.wait) || (duration(self.wait) >= duration('0s') && duration(self.wait) <= duration('1h'))"
                - fieldPath: .maxWait
                  message: must be between 0s and 1h
                  reason: FieldValueInvalid
                  rule: "!has(self.maxWait) || (duration(self.maxWait) >= duration('0s') && duration(self.maxWait) <= duration('1h'))"
                - fieldPath: .wait
                  message: must not be longer than acquire.maxWait
                  reason: FieldValueInvalid
                  rule: duration(self.wait) <= duration(self.maxWait)
              backend:
                description: The backend that stores the locks. Exactly one field must be set.
                properties:
                  bucket:
                    description: "A bucket in S3, Google Cloud Storage or Azure, so there is no server to run. Class Safe, except on MinIO. Suited to coarse-grained locks: it requires a lease.ttl of at least 5s, and waiters poll."
                    properties:
                      checksum:
                        description: Checksum to send with each write, for an S3 bucket that requires one, such as a bucket with Object Lock. If unset, none is sent, because some servers reject it.
                        enum:
                        - SHA256
                        type: string
                      credentialsSecretRef:
                        description: Secret with a user name and a password. These are the access key ID and the secret key for S3, the service account and its JSON key for Google, or the storage account and its key for Azure. Reloaded when it changes. If unset, the pod's own identity is used.
                        properties:
                          name:
                            description: Name of the Secret, in the policy's own namespace. 1 to 253 characters. Outside Kubernetes, the sidecar reads the username and password files in its secrets directory instead.
                            maxLength: 253
                            minLength: 1
                            pattern: ^[a-z0-9]([a-z0-9.-]*[a-z0-9])?$
                            type: string
                          passwordKey:
                            default: password
                            description: Key in the Secret that contains the password, such as redis-password. 1 to 253 characters. Default password.
                            maxLength: 253
                            minLength: 1
                            pattern: ^[A-Za-z0-9._-]+$
                            type: string
                          username:
                            description: User name to log in with if the Secret has none. For Redis and Postgres, it can be set in the URL instead. 1 to 253 characters.
                            maxLength: 253
                            minLength: 1
                            type: string
                          usernameKey:
                            description: Key in the Secret that contains the user name. If set, the key must exist. 1 to 253 characters. If unset, the username key is used if the Secret has it.
                            maxLength: 253
                            minLength: 1
                            pattern: ^[A-Za-z0-9._-]+$
                            type: string
                        required:
                        - name
                        type: object
                      endpoint:
                        description: URL of the server, such as https://storage:9000. Up to 512 characters. If unset, the cloud provider's standard endpoint is used. Required with az://, where it is the storage account's endpoint.
                        maxLength: 512
                        minLength: 1
                        type: string
                      kmsKeyId:
                        description: ID, alias or ARN of the key for a serverSideEncryption that starts with aws:kms. 1 to 512 characters. If unset, S3 uses the key that AWS manages.
                        maxLength: 512
                        minLength: 1
                        pattern: ^[A-Za-z0-9:/._-]+$
                        type: string
                      region:
                        description: Region of an S3 bucket. 1 to 63 characters. If unset, the region of the pod's identity is used, or else us-east-1.
                        maxLength: 63
                        minLength: 1
                        pattern: ^[A-Za-z0-9_-]+$
                        type: string
                      serverSideEncryption:
                        description: Value of the x-amz-server-side-encryption header to send with each write, for an S3 bucket whose policy requires it. If unset, the bucket's default encryption applies.
                        enum:
                        - AES256
                        - aws:kms
                        - aws:kms:dsse
                        maxLength: 16
                        type: string
                      tls:
                        description: TLS settings for the server. If unset, an https:// server is verified against the default certificate authorities.
                        properties:
                          caSecretRef:
                            description: Secret that contains the trusted certificate authorities (one or more PEM certificates). Reloaded when it changes. If unset, the system's CAs are used, or the public web CAs if the system has none.
                            properties:
                              key:
                                default: ca.crt
                                description: Key in the Secret that contains the certificates. 1 to 253 characters. Default ca.crt.
                                maxLength: 253
                                minLength: 1
                                pattern: ^[A-Za-z0-9._-]+$
                                type: string
                              name:
                                description: Name of the Secret, in the policy's own namespace. 1 to 253 characters. Outside Kubernetes, the sidecar reads the ca.crt file in its secrets directory instead.
                                maxLength: 253
                                minLength: 1
                                pattern: ^[a-z0-9]([a-z0-9.-]*[a-z0-9])?$
                                type: string
                            required:
                            - name
                            type: object
                          clientCertSecretRef:
                            description: Secret whose keys tls.crt and tls.key contain the client certificate and its private key (PEM). Reloaded when it changes. If unset, no client certificate is presented.
                            properties:
                              name:
                                description: Name of the Secret, in the policy's own namespace. 1 to 253 characters. Outside Kubernetes, the sidecar reads the tls.crt and tls.key files in its secrets directory instead.
                                maxLength: 253
                                minLength: 1
                                pattern: ^[a-z0-9]([a-z0-9.-]*[a-z0-9])?$
                                type: string
                            required:
                            - name
                            type: object
                          serverName:
                            description: Name that the server's certificate must be valid for. 1 to 253 characters. If unset, the host in the server's address is used.
                            maxLength: 253
                            minLength: 1
                            pattern: ^[A-Za-z0-9]([A-Za-z0-9-]*[A-Za-z0-9])?([.][A-Za-z0-9]([A-Za-z0-9-]*[A-Za-z0-9])?)*$
                            type: string
                        type: object
                      url:
                        description: "The bucket and an optional path prefix: s3://bucket/prefix, gs://bucket/prefix or az://container/prefix. Up to 512 characters."
                        maxLength: 512
                        minLength: 1
                        type: string
                    required:
                    - url
                    type: object
                    x-kubernetes-validations:
                    - fieldPath: .endpoint
                      message: must be http://host:port or https://host:port
                      reason: FieldValueInvalid
                      rule: "!has(self.endpoint) || self.endpoint.matches('^https?://(((25[0-5]|2[0-4][0-9]|1[0-9][0-9]|[1-9]?[0-9])[.]){3}(25[0-5]|2[0-4][0-9]|1[0-9][0-9]|[1-9]?[0-9])|([A-Za-z0-9_]([A-Za-z0-9_-]*[A-Za-z0-9_])?[.])*[A-Za-z]([A-Za-z0-9_-]*[A-Za-z0-9])?[.]?|\\\\[[0-9A-Fa-f:]{2,39}\\\\])(:([1-9][0-9]{0,3}|[1-5][0-9]{4}|6[0-4][0-9]{3}|65[0-4][0-9]{2}|655[0-2][0-9]|6553[0-5]))?(/[A-Za-z0-9_-]+)*$')"
                    - fieldPath: .endpoint
                      message: "must not contain a password: move it to the Secret named by credentialsSecretRef"
                      reason: FieldValueForbidden
                      rule: "!has(self.endpoint) || !self.endpoint.matches('^[a-z]+://[^/@]*:[^/@]*@')"
                    - fieldPath: .endpoint
                      message: must not be a link-local address or a metadata service
                      reason: FieldValueForbidden
                      rule: "!has(self.endpoint) || !self.endpoint.matches('(?i)^([a-z]+://([^/@]*@)?([^/@]*,)?)?(169[.]254[.]|100[.]100[.]100[.]200([,:/]|$)|metadata[.]goog|instance-data[.]ec2[.]internal|\\\\[fe[89ab][0-9a-f]:|\\\\[fd00:ec2:|\\\\[64:ff9b:|\\\\[[0:]*:ffff:|\\\\[[0:]*:a9fe:)')"
                    - fieldPath: .url
                      message: must be s3://bucket/prefix, gs://bucket/prefix or az://container/prefix
                      reason: FieldValueInvalid
                      rule: self.url.matches('^(s3|gs|az)://[a-z0-9][a-z0-9._-]+(/[A-Za-z0-9_-][A-Za-z0-9._-]*)*/?$')
                    - fieldPath: .endpoint
                      message: is required with az://, for example https://account.blob.core.windows.net
                      reason: FieldValueInvalid
                      rule: "!self.url.startsWith('az://') || has(self.endpoint)"
                    - fieldPath: .tls
                      message: requires an https:// endpoint
                      reason: FieldValueForbidden
                      rule: "!has(self.tls) || !has(self.endpoint) || self.endpoint.startsWith('https://')"
                    - fieldPath: .serverSideEncryption
                      message: requires an s3:// URL
                      reason: FieldValueForbidden
                      rule: "!has(self.serverSideEncryption) || self.url.startsWith('s3://')"
                    - fieldPath: .checksum
                      message: requires an s3:// URL
                      reason: FieldValueForbidden
                      rule: "!has(self.checksum) || self.url.startsWith('s3://')"
                    - fieldPath: .kmsKeyId
                      message: "requires serverSideEncryption: aws:kms or aws:kms:dsse"
                      reason: FieldValueForbidden
                      rule: "!has(self.kmsKeyId) || !(!has(self.serverSideEncryption) || self.serverSideEncryption == 'AES256')"
                  etcd:
                    description: etcd 3.4 or newer. Class Safe. Requires a lease.ttl of at least 1s, because each renewal waits until a majority of the members has written it to disk.
                    properties:
                      credentialsSecretRef:
                        description: Secret with the user name and the password to authenticate with. Reloaded when it changes. If unset, the sidecar does not authenticate.
                        properties:
                          name:
                            description: Name of the Secret, in the policy's own namespace. 1 to 253 characters. Outside Kubernetes, the sidecar reads the username and password files in its secrets directory instead.
                            maxLength: 253
                            minLength: 1
                            pattern: ^[a-z0-9]([a-z0-9.-]*[a-z0-9])?$
                            type: string
                          passwordKey:
                            default: password
                            description: Key in the Secret that contains the password, such as redis-password. 1 to 253 characters. Default password.
                            maxLength: 253
                            minLength: 1
                            pattern: ^[A-Za-z0-9._-]+$
                            type: string
                          username:
                            description: User name to log in with if the Secret has none. For Redis and Postgres, it can be set in the URL instead. 1 to 253 characters.
                            maxLength: 253
                            minLength: 1
                            type: string
                          usernameKey:
                            description: Key in the Secret that contains the user name. If set, the key must exist. 1 to 253 characters. If unset, the username key is used if the Secret has it.
                            maxLength: 253
                            minLength: 1
                            pattern: ^[A-Za-z0-9._-]+$
                            type: string
                        required:
                        - name
                        type: object
                      endpoints:
                        description: "Client URLs of the members of one cluster: http://host:port, or https://host:port for TLS. The port defaults to 2379. 1 to 9 distinct URLs of up to 512 characters each."
                        items:
                          maxLength: 512
                          minLength: 1
                          type: string
                        maxItems: 9
                        minItems: 1
                        type: array
                        x-kubernetes-list-type: set
                      tls:
                        description: TLS settings for the members. Requires https:// endpoints. If unset, https:// endpoints are verified against the default certificate authorities.
                        properties:
                          caSecretRef:
                            description: Secret that contains the trusted certificate authorities (one or more PEM certificates). Reloaded when it changes. If unset, the system's CAs are used, or the public web CAs if the system has none.
                            properties:
                              key:
                                default: ca.crt
                                description: Key in the Secret that contains the certificates. 1 to 253 characters. Default ca.crt.
                                maxLength: 253
                                minLength: 1
                                pattern: ^[A-Za-z0-9._-]+$
                                type: string
                              name:
                                description: Name of the Secret, in the policy's own namespace. 1 to 253 characters. Outside Kubernetes, the sidecar reads the ca.crt file in its secrets directory instead.
                                maxLength: 253
                                minLength: 1
                                pattern: ^[a-z0-9]([a-z0-9.-]*[a-z0-9])?$
                                type: string
                            required:
                            - name
                            type: object
                          clientCertSecretRef:
                            description: Secret whose keys tls.crt and tls.key contain the client certificate and its private key (PEM). Reloaded when it changes. If unset, no client certificate is presented.
                            properties:
                              name:
                                description: Name of the Secret, in the policy's own namespace. 1 to 253 characters. Outside Kubernetes, the sidecar reads the tls.crt and tls.key files in its secrets directory instead.
                                maxLength: 253
                                minLength: 1
                                pattern: ^[a-z0-9]([a-z0-9.-]*[a-z0-9])?$
                                type: string
                            required:
                            - name
                            type: object
                          serverName:
                            description: Name that the server's certificate must be valid for. 1 to 253 characters. If unset, the host in the server's address is used.
                            maxLength: 253
                            minLength: 1
                            pattern: ^[A-Za-z0-9]([A-Za-z0-9-]*[A-Za-z0-9])?([.][A-Za-z0-9]([A-Za-z0-9-]*[A-Za-z0-9])?)*$
                            type: string
                        type: object
                    required:
                    - endpoints
                    type: object
                    x-kubernetes-validations:
                    - fieldPath: .endpoints
                      message: must be http://host:port or https://host:port; set the user name in credentialsSecretRef.username
                      reason: FieldValueInvalid
                      rule: self.endpoints.all(x, x.matches('^https?://(((25[0-5]|2[0-4][0-9]|1[0-9][0-9]|[1-9]?[0-9])[.]){3}(25[0-5]|2[0-4][0-9]|1[0-9][0-9]|[1-9]?[0-9])|([A-Za-z0-9_]([A-Za-z0-9_-]*[A-Za-z0-9_])?[.])*[A-Za-z]([A-Za-z0-9_-]*[A-Za-z0-9])?[.]?|\\[[0-9A-Fa-f:]{2,39}\\])(:([1-9][0-9]{0,3}|[1-5][0-9]{4}|6[0-4][0-9]{3}|65[0-4][0-9]{2}|655[0-2][0-9]|6553[0-5]))?$'))
                    - fieldPath: .endpoints
                      message: "must not contain a password: move it to the Secret named by credentialsSecretRef"
                      reason: FieldValueForbidden
                      rule: self.endpoints.all(x, !x.matches('^[a-z]+://[^/@]*:[^/@]*@'))
                    - fieldPath: .endpoints
                      message: must not be a link-local address or a metadata service
                      reason: FieldValueForbidden
                      rule: self.endpoints.all(x, !x.matches('(?i)^([a-z]+://([^/@]*@)?([^/@]*,)?)?(169[.]254[.]|100[.]100[.]100[.]200([,:/]|$)|metadata[.]goog|instance-data[.]ec2[.]internal|\\[fe[89ab][0-9a-f]:|\\[fd00:ec2:|\\[64:ff9b:|\\[[0:]*:ffff:|\\[[0:]*:a9fe:)'))
                    - fieldPath: .endpoints
                      message: must all be https:// or all be http://, because the password is sent to every member
                      reason: FieldValueInvalid
                      rule: self.endpoints.all(x, x.startsWith('https://')) || self.endpoints.all(x, !x.startsWith('https://'))
                    - fieldPath: .tls
                      message: requires https:// endpoints
                      reason: FieldValueForbidden
                      rule: "!has(self.tls) || self.endpoints.all(x, x.startsWith('https://'))"
                  kubernetes:
                    description: "Lease objects (coordination.k8s.io/v1) in the policy's namespace, so no additional server is needed. Class Safe. Suited to coarse-grained locks: it requires a lease.ttl of at least 5s, so that renewals do not overload the API server."
                    type: object
                  memory:
                    description: "Each sidecar's own memory, for development and tests. Class Local: a lock excludes only other callers of the same sidecar."
                    type: object
                  postgres:
                    description: A PostgreSQL database. Class Safe.
                    properties:
                      channelBinding:
                        description: With Require, the server must prove over TLS that it knows the password, as with libpq's channel_binding=require. If unset, channel binding is used if the server offers it.
                        enum:
                        - Require
                        type: string
                      credentialsSecretRef:
                        description: Secret with the password to authenticate with. If it has a user name too, that takes precedence over the one in the URL. Reloaded when it changes. If unset, no password is sent.
                        properties:
                          name:
                            description: Name of the Secret, in the policy's own namespace. 1 to 253 characters. Outside Kubernetes, the sidecar reads the username and password files in its secrets directory instead.
                            maxLength: 253
                            minLength: 1
                            pattern: ^[a-z0-9]([a-z0-9.-]*[a-z0-9])?$
                            type: string
                          passwordKey:
                            default: password
                            description: Key in the Secret that contains the password, such as redis-password. 1 to 253 characters. Default password.
                            maxLength: 253
                            minLength: 1
                            pattern: ^[A-Za-z0-9._-]+$
                            type: string
                          username:
                            description: User name to log in with if the Secret has none. For Redis and Postgres, it can be set in the URL instead. 1 to 253 characters.
                            maxLength: 253
                            minLength: 1
                            type: string
                          usernameKey:
                            description: Key in the Secret that contains the user name. If set, the key must exist. 1 to 253 characters. If unset, the username key is used if the Secret has it.
                            maxLength: 253
                            minLength: 1
                            pattern: ^[A-Za-z0-9._-]+$
                            type: string
                        required:
                        - name
                        type: object
                      mode:
                        default: Advisory
                        description: How a lock is stored. Advisory uses a row plus an advisory lock on one pinned connection per sidecar. Its commits do not wait for the disk, and it requires a direct connection. The row decides who holds the key, and the advisory lock only makes that visible in pg_locks. Row uses only a row, which is flushed to disk before the lock is granted, and works behind a transaction pooler. Default Advisory.
                        enum:
                        - Advisory
                        - Row
                        type: string
                      schema:
                        default: pawl
                        description: Schema that contains Pawl's tables. It is created on first use if the user has permission. 1 to 63 lower-case letters, digits and underscores, not starting with a digit or pg_. Default pawl.
                        maxLength: 63
                        minLength: 1
                        pattern: ^[a-z_][a-z0-9_]*$
                        type: string
                      tls:
                        description: TLS settings for the server, whose certificate is always verified. Not allowed with a Unix socket. If unset, the URL's sslmode or its default decides whether TLS is used.
                        properties:
                          caSecretRef:
                            description: Secret that contains the trusted certificate authorities (one or more PEM certificates). Reloaded when it changes. If unset, the system's CAs are used, or the public web CAs if the system has none.
                            properties:
                              key:
                                default: ca.crt
                                description: Key in the Secret that contains the certificates. 1 to 253 characters. Default ca.crt.
                                maxLength: 253
                                minLength: 1
                                pattern: ^[A-Za-z0-9._-]+$
                                type: string
                              name:
                                description: Name of the Secret, in the policy's own namespace. 1 to 253 characters. Outside Kubernetes, the sidecar reads the ca.crt file in its secrets directory instead.
                                maxLength: 253
                                minLength: 1
                                pattern: ^[a-z0-9]([a-z0-9.-]*[a-z0-9])?$
                                type: string
                            required:
                            - name
                            type: object
                          clientCertSecretRef:
                            description: Secret whose keys tls.crt and tls.key contain the client certificate and its private key (PEM). Reloaded when it changes. If unset, no client certificate is presented.
                            properties:
                              name:
                                description: Name of the Secret, in the policy's own namespace. 1 to 253 characters. Outside Kubernetes, the sidecar reads the tls.crt and tls.key files in its secrets directory instead.
                                maxLength: 253
                                minLength: 1
                                pattern: ^[a-z0-9]([a-z0-9.-]*[a-z0-9])?$
                                type: string
                            required:
                            - name
                            type: object
                          serverName:
                            description: Name that the server's certificate must be valid for. 1 to 253 characters. If unset, the host in the server's address is used.
                            maxLength: 253
                            minLength: 1
                            pattern: ^[A-Za-z0-9]([A-Za-z0-9-]*[A-Za-z0-9])?([.][A-Za-z0-9]([A-Za-z0-9-]*[A-Za-z0-9])?)*$
                            type: string
                        type: object
                      trustedRoles:
                        description: Additional roles that may own the schema, or create objects or triggers in it. Each of them, and each of their members, can act as the sidecar's login. The login itself, the database's owner and superusers are always trusted. Up to 8 names of 1 to 63 characters.
                        items:
                          maxLength: 63
                          minLength: 1
                          pattern: ^[A-Za-z0-9_.@-]+$
                          type: string
                        maxItems: 8
                        type: array
                        x-kubernetes-list-type: set
                      url:
                        description: "The server and database: postgres://host:port/database. The port defaults to 5432. The URL may contain a user name, but no password: put that in the Secret. It may list up to 8 servers of one cluster, as in postgres://a:5432,b:5432/database. The sidecar then uses the primary, and refuses servers that do not form one cluster. ?sslmode=require, verify-ca and verify-full all enable TLS and verify the server's certificate and name, but verify-ca with tls.caSecretRef accepts any name. ?sslmode=disable connects in plain text. The default is require, or disable if all servers are on the loopback. For a Unix socket on the sidecar's machine, use postgres:///database?host=/run/postgresql. Other parameters are not allowed. Up to 512 characters."
                        maxLength: 512
                        minLength: 1
                        type: string
                    required:
                    - url
                    type: object
                    x-kubernetes-validations:
                    - fieldPath: .url
                      message: must be postgres://host:port/database, or postgres:///database?host=/directory for a Unix socket; it may list up to 8 servers as host:port,host:port, the only supported option is ?sslmode=require (or verify-ca, verify-full, disable), and the database name may contain only letters, digits, dots, underscores and hyphens
                      reason: FieldValueInvalid
                      rule: self.url.matches('^postgres(ql)?://([^/?#@ ]*@)?(((25[0-5]|2[0-4][0-9]|1[0-9][0-9]|[1-9]?[0-9])[.]){3}(25[0-5]|2[0-4][0-9]|1[0-9][0-9]|[1-9]?[0-9])|([A-Za-z0-9_]([A-Za-z0-9_-]*[A-Za-z0-9_])?[.])*[A-Za-z]([A-Za-z0-9_-]*[A-Za-z0-9])?[.]?|\\[[0-9A-Fa-f:]{2,39}\\])(:([1-9][0-9]{0,3}|[1-5][0-9]{4}|6[0-4][0-9]{3}|65[0-4][0-9]{2}|655[0-2][0-9]|6553[0-5]))?(,(((25[0-5]|2[0-4][0-9]|1[0-9][0-9]|[1-9]?[0-9])[.]){3}(25[0-5]|2[0-4][0-9]|1[0-9][0-9]|[1-9]?[0-9])|([A-Za-z0-9_]([A-Za-z0-9_-]*[A-Za-z0-9_])?[.])*[A-Za-z]([A-Za-z0-9_-]*[A-Za-z0-9])?[.]?|\\[[0-9A-Fa-f:]{2,39}\\])(:([1-9][0-9]{0,3}|[1-5][0-9]{4}|6[0-4][0-9]{3}|65[0-4][0-9]{2}|655[0-2][0-9]|6553[0-5]))?){0,7}/[A-Za-z0-9_.-]{1,63}([?]sslmode=(disable|require|verify-ca|verify-full))?$|^postgres(ql)?://([^/?#@ ]*@)?/[A-Za-z0-9_.-]{1,63}[?]host=/[A-Za-z0-9_.:/-]{1,90}(&port=[1-9][0-9]{0,4})?$')
                    - fieldPath: .url
                      message: "must not contain a password: move it to the Secret named by credentialsSecretRef"
                      reason: FieldValueForbidden
                      rule: "!self.url.matches('^[a-z]+://[^/@]*:[^/@]*@')"
                    - fieldPath: .url
                      message: must not be a link-local address or a metadata service
                      reason: FieldValueForbidden
                      rule: "!self.url.matches('(?i)^([a-z]+://([^/@]*@)?([^/@]*,)?)?(169[.]254[.]|100[.]100[.]100[.]200([,:/]|$)|metadata[.]goog|instance-data[.]ec2[.]internal|\\\\[fe[89ab][0-9a-f]:|\\\\[fd00:ec2:|\\\\[64:ff9b:|\\\\[[0:]*:ffff:|\\\\[[0:]*:a9fe:)')"
                    - fieldPath: .tls
                      message: must not be set for a Unix socket, which is local and does not use TLS
                      reason: FieldValueForbidden
                      rule: "!has(self.tls) || !self.url.contains('?host=/')"
                    - fieldPath: .tls
                      message: "contradicts sslmode=disable in the URL: remove one of them"
                      reason: FieldValueForbidden
                      rule: "!has(self.tls) || !self.url.contains('?sslmode=disable')"
                    - fieldPath: .schema
                      message: must not start with pg_, which is reserved by PostgreSQL
                      reason: FieldValueForbidden
                      rule: "!self.schema.startsWith('pg_')"
                  redis:
                    description: "One Redis or Valkey deployment. Class BestEffort: a failover can lose a lock, so it is safe only if the protected resource checks fencing tokens."
                    properties:
                      cluster:
                        description: A Redis Cluster. Each lock is stored on one of its nodes.
                        properties:
                          nodes:
                            description: Seed nodes from which the rest of the cluster is discovered, as host:port. 1 to 15 distinct addresses.
                            items:
                              maxLength: 512
                              minLength: 1
                              type: string
                            maxItems: 15
                            minItems: 1
                            type: array
                            x-kubernetes-list-type: set
                        required:
                        - nodes
                        type: object
                        x-kubernetes-validations:
                        - fieldPath: .nodes
                          message: must be host:port
                          reason: FieldValueInvalid
                          rule: self.nodes.all(x, x.matches('^(((25[0-5]|2[0-4][0-9]|1[0-9][0-9]|[1-9]?[0-9])[.]){3}(25[0-5]|2[0-4][0-9]|1[0-9][0-9]|[1-9]?[0-9])|([A-Za-z0-9_]([A-Za-z0-9_-]*[A-Za-z0-9_])?[.])*[A-Za-z]([A-Za-z0-9_-]*[A-Za-z0-9])?[.]?|\\[[0-9A-Fa-f:]{2,39}\\]):([1-9][0-9]{0,3}|[1-5][0-9]{4}|6[0-4][0-9]{3}|65[0-4][0-9]{2}|655[0-2][0-9]|6553[0-5])$'))
                        - fieldPath: .nodes
                          message: "must not contain a password: move it to the Secret named by credentialsSecretRef"
                          reason: FieldValueForbidden
                          rule: self.nodes.all(x, !x.matches('^[a-z]+://[^/@]*:[^/@]*@'))
                        - fieldPath: .nodes
                          message: must not be a link-local address or a metadata service
                          reason: FieldValueForbidden
                          rule: self.nodes.all(x, !x.matches('(?i)^([a-z]+://([^/@]*@)?([^/@]*,)?)?(169[.]254[.]|100[.]100[.]100[.]200([,:/]|$)|metadata[.]goog|instance-data[.]ec2[.]internal|\\[fe[89ab][0-9a-f]:|\\[fd00:ec2:|\\[64:ff9b:|\\[[0:]*:ffff:|\\[[0:]*:a9fe:)'))
                      credentialsSecretRef:
                        description: Secret with the password to authenticate with. If it has a user name too, that takes precedence over the one in the URL. Reloaded when it changes. If unset, no password is sent.
                        properties:
                          name:
                            description: Name of the Secret, in the policy's own namespace. 1 to 253 characters. Outside Kubernetes, the sidecar reads the username and password files in its secrets directory instead.
                            maxLength: 253
                            minLength: 1
                            pattern: ^[a-z0-9]([a-z0-9.-]*[a-z0-9])?$
                            type: string
                          passwordKey:
                            default: password
                            description: Key in the Secret that contains the password, such as redis-password. 1 to 253 characters. Default password.
                            maxLength: 253
                            minLength: 1
                            pattern: ^[A-Za-z0-9._-]+$
                            type: string
                          username:
                            description: User name to log in with if the Secret has none. For Redis and Postgres, it can be set in the URL instead. 1 to 253 characters.
                            maxLength: 253
                            minLength: 1
                            type: string
                          usernameKey:
                            description: Key in the Secret that contains the user name. If set, the key must exist. 1 to 253 characters. If unset, the username key is used if the Secret has it.
                            maxLength: 253
                            minLength: 1
                            pattern: ^[A-Za-z0-9._-]+$
                            type: string
                        required:
                        - name
                        type: object
                      eviction:
                        default: Refuse
                        description: What to do if the server may evict keys, which would lose locks. This is the case unless maxmemory-policy is noeviction or maxmemory is 0. Refuse grants no locks, and Allow accepts the risk. Both report the problem. Default Refuse.
                        enum:
                        - Refuse
                        - Allow
                        type: string
                      keepTokens:
                        description: How long a key's last fencing token is kept after the key was last used. Tokens keep increasing even if the server's clock is set back by up to this much. For this long, each unused key occupies about 200 bytes of the server's memory. Without cluster, this applies only to keys whose tokens are ahead of the clock, and other keys are deleted after 15 minutes. 2h to 720h. If unset, 24h.
                        maxLength: 28
                        minLength: 2
                        pattern: ^([0-9]{1,5}(h|m|s|ms)){1,4}$
                        type: string
                      recoveryPause:
                        description: Whether to grant no locks after the server has started, failed over or been flushed, until the locks that it may have lost have expired. That takes the longest ttl in recent use, and at least lease.ttl. Enabled also stops locks while most Sentinels are silent. With Disabled, a key can have two holders in both cases. A user without +info needs Disabled. If unset, Enabled.
                        enum:
                        - Enabled
                        - Disabled
                        type: string
                      sentinel:
                        description: A primary that is discovered and failed over by Redis Sentinel.
                        properties:
                          credentialsSecretRef:
                            description: Secret with the password, and optionally the user name, for the Sentinels. If unset, no password is sent to them.
                            properties:
                              name:
                                description: Name of the Secret, in the policy's own namespace. 1 to 253 characters. Outside Kubernetes, the sidecar reads the username and password files in its secrets directory instead.
                                maxLength: 253
                                minLength: 1
                                pattern: ^[a-z0-9]([a-z0-9.-]*[a-z0-9])?$
                                type: string
                              passwordKey:
                                default: password
                                description: Key in the Secret that contains the password, such as redis-password. 1 to 253 characters. Default password.
                                maxLength: 253
                                minLength: 1
                                pattern: ^[A-Za-z0-9._-]+$
                                type: string
                              username:
                                description: User name to log in with if the Secret has none. For Redis and Postgres, it can be set in the URL instead. 1 to 253 characters.
                                maxLength: 253
                                minLength: 1
                                type: string
                              usernameKey:
                                description: Key in the Secret that contains the user name. If set, the key must exist. 1 to 253 characters. If unset, the username key is used if the Secret has it.
                                maxLength: 253
                                minLength: 1
                                pattern: ^[A-Za-z0-9._-]+$
                                type: string
                            required:
                            - name
                            type: object
                          database:
                            default: 0
                            description: Database number on the primary. 0 to 99999. Default 0.
                            format: int64
                            maximum: 99999
                            minimum: 0
                            type: integer
                          masterName:
                            description: Name of the primary in the Sentinels' configuration. 1 to 128 letters, digits, dots, underscores and hyphens.
                            maxLength: 128
                            minLength: 1
                            pattern: ^[A-Za-z0-9._-]+$
                            type: string
                          nodes:
                            description: Addresses of the Sentinels, as host:port (usually port 26379). 1 to 15 distinct addresses.
                            items:
                              maxLength: 512
                              minLength: 1
                              type: string
                            maxItems: 15
                            minItems: 1
                            type: array
                            x-kubernetes-list-type: set
                        required:
                        - masterName
                        - nodes
                        type: object
                        x-kubernetes-validations:
                        - fieldPath: .nodes
                          message: must be host:port
                          reason: FieldValueInvalid
                          rule: self.nodes.all(x, x.matches('^(((25[0-5]|2[0-4][0-9]|1[0-9][0-9]|[1-9]?[0-9])[.]){3}(25[0-5]|2[0-4][0-9]|1[0-9][0-9]|[1-9]?[0-9])|([A-Za-z0-9_]([A-Za-z0-9_-]*[A-Za-z0-9_])?[.])*[A-Za-z]([A-Za-z0-9_-]*[A-Za-z0-9])?[.]?|\\[[0-9A-Fa-f:]{2,39}\\]):([1-9][0-9]{0,3}|[1-5][0-9]{4}|6[0-4][0-9]{3}|65[0-4][0-9]{2}|655[0-2][0-9]|6553[0-5])$'))
                        - fieldPath: .nodes
                          message: "must not contain a password: move it to the Secret named by credentialsSecretRef"
                          reason: FieldValueForbidden
                          rule: self.nodes.all(x, !x.matches('^[a-z]+://[^/@]*:[^/@]*@'))
                        - fieldPath: .nodes
                          message: must not be a link-local address or a metadata service
                          reason: FieldValueForbidden
                          rule: self.nodes.all(x, !x.matches('(?i)^([a-z]+://([^/@]*@)?([^/@]*,)?)?(169[.]254[.]|100[.]100[.]100[.]200([,:/]|$)|metadata[.]goog|instance-data[.]ec2[.]internal|\\[fe[89ab][0-9a-f]:|\\[fd00:ec2:|\\[64:ff9b:|\\[[0:]*:ffff:|\\[[0:]*:a9fe:)'))
                      tls:
                        description: TLS settings for the server. If url is set, it must start with rediss://. If tls is unset, a rediss:// server is verified against the default certificate authorities.
                        properties:
                          caSecretRef:
                            description: Secret that contains the trusted certificate authorities (one or more PEM certificates). Reloaded when it changes. If unset, the system's CAs are used, or the public web CAs if the system has none.
                            properties:
                              key:
                                default: ca.crt
                                description: Key in the Secret that contains the certificates. 1 to 253 characters. Default ca.crt.
                                maxLength: 253
                                minLength: 1
                                pattern: ^[A-Za-z0-9._-]+$
                                type: string
                              name:
                                description: Name of the Secret, in the policy's own namespace. 1 to 253 characters. Outside Kubernetes, the sidecar reads the ca.crt file in its secrets directory instead.
                                maxLength: 253
                                minLength: 1
                                pattern: ^[a-z0-9]([a-z0-9.-]*[a-z0-9])?$
                                type: string
                            required:
                            - name
                            type: object
                          clientCertSecretRef:
                            description: Secret whose keys tls.crt and tls.key contain the client certificate and its private key (PEM). Reloaded when it changes. If unset, no client certificate is presented.
                            properties:
                              name:
                                description: Name of the Secret, in the policy's own namespace. 1 to 253 characters. Outside Kubernetes, the sidecar reads the tls.crt and tls.key files in its secrets directory instead.
                                maxLength: 253
                                minLength: 1
                                pattern: ^[a-z0-9]([a-z0-9.-]*[a-z0-9])?$
                                type: string
                            required:
                            - name
                            type: object
                          serverName:
                            description: Name that the server's certificate must be valid for. 1 to 253 characters. If unset, the host in the server's address is used.
                            maxLength: 253
                            minLength: 1
                            pattern: ^[A-Za-z0-9]([A-Za-z0-9-]*[A-Za-z0-9])?([.][A-Za-z0-9]([A-Za-z0-9-]*[A-Za-z0-9])?)*$
                            type: string
                        type: object
                      tlsVerify:
                        description: With CA, any certificate signed by a CA in tls.caSecretRef is accepted, regardless of its host name. The host name is still verified if this field or tls.caSecretRef is unset, or if tls.serverName is set.
                        enum:
                        - CA
                        type: string
                      url:
                        description: "A standalone server: redis://host:port/database, or rediss:// for TLS. The port defaults to 6379 and the database to 0. The URL may contain a user name, but no password: put that in the Secret. For a Unix socket on the sidecar's machine, use unix:///run/redis/redis.sock, and append ?db=number to select another database. Up to 512 characters."
                        maxLength: 512
                        minLength: 1
                        type: string
                      waitReplicas:
                        default: 0
                        description: Number of replicas that must confirm a lock (with WAIT) before it is granted. If fewer confirm, the lock is rolled back and the request fails with status 503. With 0, a failover may lose locks. 0 to 5. Default 0.
                        format: int64
                        maximum: 5
                        minimum: 0
                        type: integer
                    type: object
                    x-kubernetes-validations:
                    - message: must have exactly one of url, sentinel, cluster
                      reason: FieldValueInvalid
                      rule: "(has(self.url) ? 1 : 0) + (has(self.sentinel) ? 1 : 0) + (has(self.cluster) ? 1 : 0) == 1"
                    - fieldPath: .url
                      message: must be redis://host:port/database, rediss://host:port/database or unix:///path/to/redis.sock
                      reason: FieldValueInvalid
                      rule: "!has(self.url) || self.url.matches('^rediss?://([^/?#@ ]*@)?(((25[0-5]|2[0-4][0-9]|1[0-9][0-9]|[1-9]?[0-9])[.]){3}(25[0-5]|2[0-4][0-9]|1[0-9][0-9]|[1-9]?[0-9])|([A-Za-z0-9_]([A-Za-z0-9_-]*[A-Za-z0-9_])?[.])*[A-Za-z]([A-Za-z0-9_-]*[A-Za-z0-9])?[.]?|\\\\[[0-9A-Fa-f:]{2,39}\\\\])(:([1-9][0-9]{0,3}|[1-5][0-9]{4}|6[0-4][0-9]{3}|65[0-4][0-9]{2}|655[0-2][0-9]|6553[0-5]))?(/[0-9]{0,5})?$|^unix:///[A-Za-z0-9_./-]{1,106}([?]db=[0-9]{1,5})?$')"
                    - fieldPath: .url
                      message: "must not contain a password: move it to the Secret named by credentialsSecretRef"
                      reason: FieldValueForbidden
                      rule: "!has(self.url) || !self.url.matches('^[a-z]+://[^/@]*:[^/@]*@')"
                    - fieldPath: .url
                      message: must not be a link-local address or a metadata service
                      reason: FieldValueForbidden
                      rule: "!has(self.url) || !self.url.matches('(?i)^([a-z]+://([^/@]*@)?([^/@]*,)?)?(169[.]254[.]|100[.]100[.]100[.]200([,:/]|$)|metadata[.]goog|instance-data[.]ec2[.]internal|\\\\[fe[89ab][0-9a-f]:|\\\\[fd00:ec2:|\\\\[64:ff9b:|\\\\[[0:]*:ffff:|\\\\[[0:]*:a9fe:)')"
                    - fieldPath: .tls
                      message: requires a rediss:// URL, and is not supported with a Unix socket
                      reason: FieldValueForbidden
                      rule: "!has(self.tls) || !has(self.url) || self.url.startsWith('rediss://')"
                    - fieldPath: .keepTokens
                      message: must be between 2h and 720h
                      reason: FieldValueInvalid
                      rule: "!has(self.keepTokens) || (duration(self.keepTokens) >= duration('2h') && duration(self.keepTokens) <= duration('720h'))"
                  redlock:
                    description: "An odd number of independent Redis servers that grant locks by majority. Class BestEffort: it is safe only if the protected resource checks fencing tokens. Requires acquire.order to be Any."
                    properties:
                      credentialsSecretRef:
                        description: Secret with the password, and optionally the user name, for every node. Reloaded when it changes. If unset, no password is sent.
                        properties:
                          name:
                            description: Name of the Secret, in the policy's own namespace. 1 to 253 characters. Outside Kubernetes, the sidecar reads the username and password files in its secrets directory instead.
                            maxLength: 253
                            minLength: 1
                            pattern: ^[a-z0-9]([a-z0-9.-]*[a-z0-9])?$
                            type: string
                          passwordKey:
                            default: password
                            description: Key in the Secret that contains the password, such as redis-password. 1 to 253 characters. Default password.
                            maxLength: 253
                            minLength: 1
                            pattern: ^[A-Za-z0-9._-]+$
                            type: string
                          username:
                            description: User name to log in with if the Secret has none. For Redis and Postgres, it can be set in the URL instead. 1 to 253 characters.
                            maxLength: 253
                            minLength: 1
                            type: string
                          usernameKey:
                            description: Key in the Secret that contains the user name. If set, the key must exist. 1 to 253 characters. If unset, the username key is used if the Secret has it.
                            maxLength: 253
                            minLength: 1
                            pattern: ^[A-Za-z0-9._-]+$
                            type: string
                        required:
                        - name
                        type: object
                      keepTokens:
                        description: How long each node keeps a key's last fencing token after the key was last used. See redis.keepTokens. It applies to every key. 2h to 720h. If unset, 24h.
                        maxLength: 28
                        minLength: 2
                        pattern: ^([0-9]{1,5}(h|m|s|ms)){1,4}$
                        type: string
                      nodeTimeout:
                        description: How long to wait for a node's response before treating the node as down, except in a renewal. 1ms to 10s, and at most a fifth of lease.ttl, because time spent waiting shortens the lease. If unset, a twentieth of the ttl, limited to between 5ms and 250ms.
                        maxLength: 28
                        minLength: 2
                        pattern: ^([0-9]{1,5}(h|m|s|ms)){1,4}$
                        type: string
                      nodes:
                        description: "The Redis servers. They must be independent: none may be a replica of another. An odd number of distinct servers, from 3 to 15."
                        items:
                          description: One of the independent Redis servers.
                          properties:
                            url:
                              description: "URL of the server: redis://host:port/database, or rediss:// for TLS. It must include the port and must not include a user name, so that the same server cannot be counted twice. The database defaults to 0. Up to 512 characters."
                              maxLength: 512
                              minLength: 1
                              type: string
                          required:
                          - url
                          type: object
                        maxItems: 15
                        minItems: 3
                        type: array
                        x-kubernetes-list-type: atomic
                      tls:
                        description: TLS settings for all nodes. Requires rediss:// URLs. If unset, rediss:// nodes are verified against the default certificate authorities.
                        properties:
                          caSecretRef:
                            description: Secret that contains the trusted certificate authorities (one or more PEM certificates). Reloaded when it changes. If unset, the system's CAs are used, or the public web CAs if the system has none.
                            properties:
                              key:
                                default: ca.crt
                                description: Key in the Secret that contains the certificates. 1 to 253 characters. Default ca.crt.
                                maxLength: 253
                                minLength: 1
                                pattern: ^[A-Za-z0-9._-]+$
                                type: string
                              name:
                                description: Name of the Secret, in the policy's own namespace. 1 to 253 characters. Outside Kubernetes, the sidecar reads the ca.crt file in its secrets directory instead.
                                maxLength: 253
                                minLength: 1
                                pattern: ^[a-z0-9]([a-z0-9.-]*[a-z0-9])?$
                                type: string
                            required:
                            - name
                            type: object
                          clientCertSecretRef:
                            description: Secret whose keys tls.crt and tls.key contain the client certificate and its private key (PEM). Reloaded when it changes. If unset, no client certificate is presented.
                            properties:
                              name:
                                description: Name of the Secret, in the policy's own namespace. 1 to 253 characters. Outside Kubernetes, the sidecar reads the tls.crt and tls.key files in its secrets directory instead.
                                maxLength: 253
                                minLength: 1
                                pattern: ^[a-z0-9]([a-z0-9.-]*[a-z0-9])?$
                                type: string
                            required:
                            - name
                            type: object
                          serverName:
                            description: Name that the server's certificate must be valid for. 1 to 253 characters. If unset, the host in the server's address is used.
                            maxLength: 253
                            minLength: 1
                            pattern: ^[A-Za-z0-9]([A-Za-z0-9-]*[A-Za-z0-9])?([.][A-Za-z0-9]([A-Za-z0-9-]*[A-Za-z0-9])?)*$
                            type: string
                        type: object
                    required:
                    - nodes
                    type: object
                    x-kubernetes-validations:
                    - fieldPath: .nodes
                      message: must have an odd number of nodes, so that there is always a majority
                      reason: FieldValueInvalid
                      rule: size(self.nodes) % 2 == 1
                    - fieldPath: .nodes
                      message: "must be different servers: the same host and port must not appear twice, even with different databases"
                      reason: FieldValueInvalid
                      rule: self.nodes.all(x, !x.url.contains('//') || self.nodes.exists_one(y, y.url.contains('//') && y.url.lowerAscii().replace('.:', ':').split('/')[2] == x.url.lowerAscii().replace('.:', ':').split('/')[2]))
                    - fieldPath: .nodes
                      message: must be redis://host:port or rediss://host:port, including the port; set the user name in credentialsSecretRef.username, not in the URL
                      reason: FieldValueInvalid
                      rule: self.nodes.all(x, x.url.matches('^rediss?://(((25[0-5]|2[0-4][0-9]|1[0-9][0-9]|[1-9]?[0-9])[.]){3}(25[0-5]|2[0-4][0-9]|1[0-9][0-9]|[1-9]?[0-9])|([A-Za-z0-9_]([A-Za-z0-9_-]*[A-Za-z0-9_])?[.])*[A-Za-z]([A-Za-z0-9_-]*[A-Za-z0-9])?[.]?|\\[[0-9A-Fa-f:]{2,39}\\]):([1-9][0-9]{0,3}|[1-5][0-9]{4}|6[0-4][0-9]{3}|65[0-4][0-9]{2}|655[0-2][0-9]|6553[0-5])(/[0-9]{0,5})?$'))
                    - fieldPath: .nodes
                      message: "must not contain a password: move it to the Secret named by credentialsSecretRef"
                      reason: FieldValueForbidden
                      rule: self.nodes.all(x, !x.url.matches('^[a-z]+://[^/@]*:[^/@]*@'))
                    - fieldPath: .nodes
                      message: must not be a link-local address or a metadata service
                      reason: FieldValueForbidden
                      rule: self.nodes.all(x, !x.url.matches('(?i)^([a-z]+://([^/@]*@)?([^/@]*,)?)?(169[.]254[.]|100[.]100[.]100[.]200([,:/]|$)|metadata[.]goog|instance-data[.]ec2[.]internal|\\[fe[89ab][0-9a-f]:|\\[fd00:ec2:|\\[64:ff9b:|\\[[0:]*:ffff:|\\[[0:]*:a9fe:)'))
                    - fieldPath: .nodes
                      message: must all be rediss:// or all be redis://, because the password is sent to every node
                      reason: FieldValueInvalid
                      rule: self.nodes.all(x, x.url.startsWith('rediss://')) || self.nodes.all(x, !x.url.startsWith('rediss://'))
                    - fieldPath: .nodeTimeout
                      message: must be between 1ms and 10s
                      reason: FieldValueInvalid
                      rule: "!has(self.nodeTimeout) || (duration(self.nodeTimeout) >= duration('1ms') && duration(self.nodeTimeout) <= duration('10s'))"
                    - fieldPath: .tls
                      message: requires rediss:// URLs
                      reason: FieldValueForbidden
                      rule: "!has(self.tls) || self.nodes.all(x, x.url.startsWith('rediss://'))"
                    - fieldPath: .keepTokens
                      message: must be between 2h and 720h
                      reason: FieldValueInvalid
                      rule: "!has(self.keepTokens) || (duration(self.keepTokens) >= duration('2h') && duration(self.keepTokens) <= duration('720h'))"
                  zookeeper:
                    description: ZooKeeper 3.5 or newer. Class Safe. Requires a lease.ttl of at least 1s.
                    properties:
                      chroot:
                        default: /pawl
                        description: Path under which Pawl stores its znodes. It is created on first use. It must start with a slash, must not end with one, and must not be under /zookeeper. 2 to 200 characters. Default /pawl.
                        maxLength: 200
                        minLength: 2
                        pattern: ^(/[A-Za-z0-9._-]+)+$
                        type: string
                      credentialsSecretRef:
                        description: Secret with the user name and the password for digest authentication. Reloaded when it changes. If unset, the sidecar does not authenticate.
                        properties:
                          name:
                            description: Name of the Secret, in the policy's own namespace. 1 to 253 characters. Outside Kubernetes, the sidecar reads the username and password files in its secrets directory instead.
                            maxLength: 253
                            minLength: 1
                            pattern: ^[a-z0-9]([a-z0-9.-]*[a-z0-9])?$
                            type: string
                          passwordKey:
                            default: password
                            description: Key in the Secret that contains the password, such as redis-password. 1 to 253 characters. Default password.
                            maxLength: 253
                            minLength: 1
                            pattern: ^[A-Za-z0-9._-]+$
                            type: string
                          username:
                            description: User name to log in with if the Secret has none. For Redis and Postgres, it can be set in the URL instead. 1 to 253 characters.
                            maxLength: 253
                            minLength: 1
                            type: string
                          usernameKey:
                            description: Key in the Secret that contains the user name. If set, the key must exist. 1 to 253 characters. If unset, the username key is used if the Secret has it.
                            maxLength: 253
                            minLength: 1
                            pattern: ^[A-Za-z0-9._-]+$
                            type: string
                        required:
                        - name
                        type: object
                      servers:
                        description: Servers of one ensemble, as host:port (usually port 2181). 1 to 9 distinct addresses of up to 512 characters each.
                        items:
                          maxLength: 512
                          minLength: 1
                          type: string
                        maxItems: 9
                        minItems: 1
                        type: array
                        x-kubernetes-list-type: set
                      tls:
                        description: TLS settings for the servers, whose addresses must then use the secureClientPort. An empty object enables TLS with the default certificate authorities. If unset, connections are not encrypted.
                        properties:
                          caSecretRef:
                            description: Secret that contains the trusted certificate authorities (one or more PEM certificates). Reloaded when it changes. If unset, the system's CAs are used, or the public web CAs if the system has none.
                            properties:
                              key:
                                default: ca.crt
                                description: Key in the Secret that contains the certificates. 1 to 253 characters. Default ca.crt.
                                maxLength: 253
                                minLength: 1
                                pattern: ^[A-Za-z0-9._-]+$
                                type: string
                              name:
                                description: Name of the Secret, in the policy's own namespace. 1 to 253 characters. Outside Kubernetes, the sidecar reads the ca.crt file in its secrets directory instead.
                                maxLength: 253
                                minLength: 1
                                pattern: ^[a-z0-9]([a-z0-9.-]*[a-z0-9])?$
                                type: string
                            required:
                            - name
                            type: object
                          clientCertSecretRef:
                            description: Secret whose keys tls.crt and tls.key contain the client certificate and its private key (PEM). Reloaded when it changes. If unset, no client certificate is presented.
                            properties:
                              name:
                                description: Name of the Secret, in the policy's own namespace. 1 to 253 characters. Outside Kubernetes, the sidecar reads the tls.crt and tls.key files in its secrets directory instead.
                                maxLength: 253
                                minLength: 1
                                pattern: ^[a-z0-9]([a-z0-9.-]*[a-z0-9])?$
                                type: string
                            required:
                            - name
                            type: object
                          serverName:
                            description: Name that the server's certificate must be valid for. 1 to 253 characters. If unset, the host in the server's address is used.
                            maxLength: 253
                            minLength: 1
                            pattern: ^[A-Za-z0-9]([A-Za-z0-9-]*[A-Za-z0-9])?([.][A-Za-z0-9]([A-Za-z0-9-]*[A-Za-z0-9])?)*$
                            type: string
                        type: object
                    required:
                    - servers
                    type: object
                    x-kubernetes-validations:
                    - fieldPath: .servers
                      message: must be host:port
                      reason: FieldValueInvalid
                      rule: self.servers.all(x, x.matches('^(((25[0-5]|2[0-4][0-9]|1[0-9][0-9]|[1-9]?[0-9])[.]){3}(25[0-5]|2[0-4][0-9]|1[0-9][0-9]|[1-9]?[0-9])|([A-Za-z0-9_]([A-Za-z0-9_-]*[A-Za-z0-9_])?[.])*[A-Za-z]([A-Za-z0-9_-]*[A-Za-z0-9])?[.]?|\\[[0-9A-Fa-f:]{2,39}\\]):([1-9][0-9]{0,3}|[1-5][0-9]{4}|6[0-4][0-9]{3}|65[0-4][0-9]{2}|655[0-2][0-9]|6553[0-5])$'))
                    - fieldPath: .servers
                      message: "must not contain a password: move it to the Secret named by credentialsSecretRef"
                      reason: FieldValueForbidden
                      rule: self.servers.all(x, !x.matches('^[a-z]+://[^/@]*:[^/@]*@'))
                    - fieldPath: .servers
                      message: must not be a link-local address or a metadata service
                      reason: FieldValueForbidden
                      rule: self.servers.all(x, !x.matches('(?i)^([a-z]+://([^/@]*@)?([^/@]*,)?)?(169[.]254[.]|100[.]100[.]100[.]200([,:/]|$)|metadata[.]goog|instance-data[.]ec2[.]internal|\\[fe[89ab][0-9a-f]:|\\[fd00:ec2:|\\[64:ff9b:|\\[[0:]*:ffff:|\\[[0:]*:a9fe:)'))
                    - fieldPath: .chroot
                      message: must not contain a . or .. segment, or be under /zookeeper, which is reserved by ZooKeeper
                      reason: FieldValueInvalid
                      rule: "!self.chroot.matches('(/[.][.]?(/|$)|^/zookeeper(/|$))')"
                type: object
                x-kubernetes-validations:
                - message: must have exactly one of redis, redlock, postgres, etcd, zookeeper, kubernetes, bucket, memory
                  reason: FieldValueInvalid
                  rule: "(has(self.redis) ? 1 : 0) + (has(self.redlock) ? 1 : 0) + (has(self.postgres) ? 1 : 0) + (has(self.etcd) ? 1 : 0) + (has(self.zookeeper) ? 1 : 0) + (has(self.kubernetes) ? 1 : 0) + (has(self.bucket) ? 1 : 0) + (has(self.memory) ? 1 : 0) == 1"
              keys:
                default:
                  allow:
                  - "**"
                  maxHeld: 10000
                  maxWaiters: 10000
                  prefix: ""
                description: Which keys may be locked, and how many at a time.
                properties:
                  allow:
                    default:
                    - "**"
                    description: "Patterns of the keys that may be locked. Any other key is refused. Slashes separate segments. * matches any characters within one segment, and ** as the last segment matches one or more whole segments. For example, account/* matches account/42, and account/** also matches account/42/card. 1 to 64 patterns of 1 to 253 characters. Default: the single pattern **, which allows every key."
                    items:
                      maxLength: 253
                      minLength: 1
                      type: string
                    maxItems: 64
                    minItems: 1
                    type: array
                    x-kubernetes-list-type: set
                  log:
                    description: Patterns of the keys of which the sidecar logs every lease, and every caller that skips a held key. They are written as in allow. 1 to 64 patterns of 1 to 253 characters. If unset, it logs only once runs, losses, and the leases that last until their first renewal.
                    items:
                      maxLength: 253
                      minLength: 1
                      type: string
                    maxItems: 64
                    minItems: 1
                    type: array
                    x-kubernetes-list-type: set
                  maxHeld:
                    default: 10000
                    description: Maximum number of keys that one sidecar may hold at a time under this policy. Further acquires are refused with status 429. 1 to 100000. Default 10000.
                    format: int64
                    maximum: 100000
                    minimum: 1
                    type: integer
                  maxWaiters:
                    default: 10000
                    description: Maximum number of callers that may wait in one sidecar at a time under this policy. Further acquires are refused with status 429. 1 to 100000. Default 10000.
                    format: int64
                    maximum: 100000
                    minimum: 1
                    type: integer
                  prefix:
                    default: ""
                    description: Prefix of each key's name at the backend. Policies with the same prefix share their keys and exclude each other, but only in the same server, database and schema, and on the kubernetes backend only within one namespace. Up to 63 letters, digits and characters from ._:/@-, starting with a letter, a digit or /. Default empty, which uses the policy's namespace and name, so that the keys of different policies never collide.
                    maxLength: 63
                    pattern: ^([A-Za-z0-9/][A-Za-z0-9._:/@-]*)?$
                    type: string
                type: object
                x-kubernetes-validations:
                - fieldPath: .allow
                  message: "must be valid key patterns: no control characters, no leading or trailing /, and ** only as the last segment"
                  reason: FieldValueInvalid
                  rule: self.allow.all(x, x.matches('^([*][*]|([*]|[*]?[^*/[:cntrl:]]([*]?[^*/[:cntrl:]])*[*]?)(/+([*]|[*]?[^*/[:cntrl:]]([*]?[^*/[:cntrl:]])*[*]?))*(/+[*][*])?)$'))
                - fieldPath: .allow
                  message: must not contain a . or .. segment, because keys cannot contain one
                  reason: FieldValueInvalid
                  rule: self.allow.all(x, !x.matches('(^|/)[.][.]?(/|$)'))
                - fieldPath: .log
                  message: "must be valid key patterns: no control characters, no leading or trailing /, and ** only as the last segment"
                  reason: FieldValueInvalid
                  rule: "!has(self.log) || self.log.all(x, x.matches('^([*][*]|([*]|[*]?[^*/[:cntrl:]]([*]?[^*/[:cntrl:]])*[*]?)(/+([*]|[*]?[^*/[:cntrl:]]([*]?[^*/[:cntrl:]])*[*]?))*(/+[*][*])?)$'))"
                - fieldPath: .log
                  message: must not contain a . or .. segment, because keys cannot contain one
                  reason: FieldValueInvalid
                  rule: "!has(self.log) || self.log.all(x, !x.matches('(^|/)[.][.]?(/|$)'))"
              lease:
                default:
                  lockDelay: 0s
                  maxTtl: 1m
                  renew: Auto
                  retain: 1s
                  ttl: 10s
                description: How long leases last and how they are renewed.
                properties:
                  idle:
                    description: The sidecar stops renewing a lease when no request has referred to it for this long, because the application has probably died or hung. This does not apply while the lease has an open event stream. 1s to 24h, and at most maxHold. If unset, the limit is 10m for a lease without maxHold, and other leases have no limit.
                    maxLength: 28
                    minLength: 2
                    pattern: ^([0-9]{1,5}(h|m|s|ms)){1,4}$
                    type: string
                  lockDelay:
                    default: 0s
                    description: Delay before a key is granted again after its holder was lost, so that the lost holder's in-flight writes can arrive first. It also applies after a stream has closed without a release, and after a release with gaveUp. 0s to 10m. Default 0s (no delay).
                    maxLength: 28
                    minLength: 2
                    pattern: ^([0-9]{1,5}(h|m|s|ms)){1,4}$
                    type: string
                  maxHold:
                    description: Maximum lifetime of a lease, including renewals. After this time the lease expires, even if it is in use or has an open event stream. Between ttl and 24h. If unset, there is no limit.
                    maxLength: 28
                    minLength: 2
                    pattern: ^([0-9]{1,5}(h|m|s|ms)){1,4}$
                    type: string
                  maxTtl:
                    default: 1m
                    description: Maximum time to live that a caller may request. After a failover or a restore, some backends grant nothing for this long. Between ttl and 1h. Default 1m.
                    maxLength: 28
                    minLength: 2
                    pattern: ^([0-9]{1,5}(h|m|s|ms)){1,4}$
                    type: string
                  minHold:
                    description: Minimum time for which a key stays locked after an exclusive lease was granted, even if the lease is released earlier. A shorter ttl is raised to cover it. At most maxTtl. If unset, there is no minimum.
                    maxLength: 28
                    minLength: 2
                    pattern: ^([0-9]{1,5}(h|m|s|ms)){1,4}$
                    type: string
                  renew:
                    default: Auto
                    description: Who renews a lease if the caller does not specify it. With Auto, the sidecar renews every third of the ttl, until the lease is released or reaches maxHold or idle. With Manual, the application renews. Default Auto.
                    enum:
                    - Auto
                    - Manual
                    type: string
                  retain:
                    default: 1s
                    description: How long a sidecar keeps holding an idle key at the backend after the key's last lease has ended, so that the next lease needs no round trip. A sidecar retains a key only if it has reacquired it within this time, and only while no other sidecar wants it. 0s to 1m. Default 1s.
                    maxLength: 28
                    minLength: 2
                    pattern: ^([0-9]{1,5}(h|m|s|ms)){1,4}$
                    type: string
                  ttl:
                    default: 10s
                    description: "Time to live of a lease if the caller does not specify one. If the holder crashes, the key becomes free this long after the last renewal. 100ms to 1h, and at most maxTtl. Some backends have a higher minimum: 1s for etcd and zookeeper, 5s for kubernetes and bucket. Default 10s."
                    maxLength: 28
                    minLength: 2
                    pattern: ^([0-9]{1,5}(h|m|s|ms)){1,4}$
                    type: string
                type: object
                x-kubernetes-validations:
                - fieldPath: .ttl
                  message: must be between 100ms and 1h
                  reason: FieldValueInvalid
                  rule: "!has(self.ttl) || (duration(self.ttl) >= duration('100ms') && duration(self.ttl) <= duration('1h'))"
                - fieldPath: .maxTtl
                  message: must be between 100ms and 1h
                  reason: FieldValueInvalid
                  rule: "!has(self.maxTtl) || (duration(self.maxTtl) >= duration('100ms') && duration(self.maxTtl) <= duration('1h'))"
                - fieldPath: .maxHold
                  message: must be between 100ms and 24h
                  reason: FieldValueInvalid
                  rule: "!has(self.maxHold) || (duration(self.maxHold) >= duration('100ms') && duration(self.maxHold) <= duration('24h'))"
                - fieldPath: .lockDelay
                  message: must be between 0s and 10m
                  reason: FieldValueInvalid
                  rule: "!has(self.lockDelay) || (duration(self.lockDelay) >= duration('0s') && duration(self.lockDelay) <= duration('10m'))"
                - fieldPath: .retain
                  message: must be between 0s and 1m
                  reason: FieldValueInvalid
                  rule: "!has(self.retain) || (duration(self.retain) >= duration('0s') && duration(self.retain) <= duration('1m'))"
                - fieldPath: .idle
                  message: must be between 1s and 24h
                  reason: FieldValueInvalid
                  rule: "!has(self.idle) || (duration(self.idle) >= duration('1s') && duration(self.idle) <= duration('24h'))"
                - fieldPath: .ttl
                  message: must not be longer than lease.maxTtl
                  reason: FieldValueInvalid
                  rule: duration(self.ttl) <= duration(self.maxTtl)
                - fieldPath: .maxHold
                  message: must not be shorter than lease.ttl
                  reason: FieldValueInvalid
                  rule: "!has(self.maxHold) || duration(self.maxHold) >= duration(self.ttl)"
                - fieldPath: .minHold
                  message: must not be longer than lease.maxTtl
                  reason: FieldValueInvalid
                  rule: "!has(self.minHold) || duration(self.minHold) <= duration(self.maxTtl)"
                - fieldPath: .idle
                  message: must not be longer than lease.maxHold, which would end the lease first
                  reason: FieldValueInvalid
                  rule: "!has(self.idle) || !has(self.maxHold) || duration(self.idle) <= duration(self.maxHold)"
              purpose:
                default: Efficiency
                description: "What is at stake if a lock ever has two holders: Efficiency (work is done twice) or Correctness (data is corrupted). Correctness requires a backend of class Safe: postgres, etcd, zookeeper, kubernetes or bucket (but not MinIO). Default Efficiency."
                enum:
                - Efficiency
                - Correctness
                type: string
              sidecar:
                default:
                  auth: None
                description: Settings of the sidecar that runs next to the application.
                properties:
                  auth:
                    default: None
                    description: Which callers may use the lock API. None allows every process in the pod. Token requires the pod's bearer token, which is mounted into the application's containers from an in-memory volume. The token is required only for requests that use this policy. Default None.
                    enum:
                    - None
                    - Token
                    type: string
                  resources:
                    description: Compute resources of the sidecar container, whose amounts are merged over the operator's defaults. A request without a limit removes the limit of that resource. If a pod is bound to several policies, it gets the largest value of each amount. The amounts in the pod's own annotation take precedence.
                    properties:
                      limits:
                        description: Amounts that the container may not exceed. Renewals need CPU time, so a low cpu limit can cause leases to be lost.
                        properties:
                          cpu:
                            description: CPU, as a Kubernetes quantity such as 10m or 0.5.
                            maxLength: 24
                            maximum: 999999999999
                            minimum: 0
                            pattern: ^[0-9]{1,12}([.][0-9]{1,3})?(m|k|M|G|Ki|Mi|Gi)?$
                            x-kubernetes-int-or-string: true
                          ephemeral-storage:
                            description: Space on the node's disk, as a Kubernetes quantity such as 64Mi. The sidecar uses it only for its log. A pod that exceeds its limit is evicted.
                            maxLength: 24
                            maximum: 999999999999
                            minimum: 0
                            pattern: ^[0-9]{1,12}([.][0-9]{1,3})?(m|k|M|G|Ki|Mi|Gi)?$
                            x-kubernetes-int-or-string: true
                          memory:
                            description: Memory, as a Kubernetes quantity such as 32Mi.
                            maxLength: 24
                            maximum: 999999999999
                            minimum: 0
                            pattern: ^[0-9]{1,12}([.][0-9]{1,3})?(m|k|M|G|Ki|Mi|Gi)?$
                            x-kubernetes-int-or-string: true
                        type: object
                      requests:
                        description: Amounts that the scheduler reserves.
                        properties:
                          cpu:
                            description: CPU, as a Kubernetes quantity such as 10m or 0.5.
                            maxLength: 24
                            maximum: 999999999999
                            minimum: 0
                            pattern: ^[0-9]{1,12}([.][0-9]{1,3})?(m|k|M|G|Ki|Mi|Gi)?$
                            x-kubernetes-int-or-string: true
                          ephemeral-storage:
                            description: Space on the node's disk, as a Kubernetes quantity such as 64Mi. The sidecar uses it only for its log. A pod that exceeds its limit is evicted.
                            maxLength: 24
                            maximum: 999999999999
                            minimum: 0
                            pattern: ^[0-9]{1,12}([.][0-9]{1,3})?(m|k|M|G|Ki|Mi|Gi)?$
                            x-kubernetes-int-or-string: true
                          memory:
                            description: Memory, as a Kubernetes quantity such as 32Mi.
                            maxLength: 24
                            maximum: 999999999999
                            minimum: 0
                            pattern: ^[0-9]{1,12}([.][0-9]{1,3})?(m|k|M|G|Ki|Mi|Gi)?$
                            x-kubernetes-int-or-string: true
                        type: object
                    type: object
                    x-kubernetes-validations:
                    - fieldPath: .requests.cpu
                      message: must not exceed limits.cpu
                      reason: FieldValueInvalid
                      rule: "!has(self.requests) || !has(self.limits) || !has(self.requests.cpu) || !has(self.limits.cpu) || quantity(string(self.requests.cpu)).compareTo(quantity(string(self.limits.cpu))) <= 0"
                    - fieldPath: .requests.memory
                      message: must not exceed limits.memory
                      reason: FieldValueInvalid
                      rule: "!has(self.requests) || !has(self.limits) || !has(self.requests.memory) || !has(self.limits.memory) || quantity(string(self.requests.memory)).compareTo(quantity(string(self.limits.memory))) <= 0"
                    - fieldPath: .requests
                      message: ephemeral-storage must not exceed limits.ephemeral-storage
                      reason: FieldValueInvalid
                      rule: "!has(self.requests) || !has(self.limits) || !has(self.requests.ephemeral__dash__storage) || !has(self.limits.ephemeral__dash__storage) || quantity(string(self.requests.ephemeral__dash__storage)).compareTo(quantity(string(self.limits.ephemeral__dash__storage))) <= 0"
                type: object
            required:
            - backend
            type: object
            x-kubernetes-validations:
            - fieldPath: .purpose
              message: "Correctness requires a backend of class Safe (postgres, etcd, zookeeper, kubernetes, bucket): redis and redlock are BestEffort; use Efficiency, and check fencing tokens at the protected resource"
              reason: FieldValueForbidden
              rule: self.purpose != 'Correctness' || !(has(self.backend.redis) || has(self.backend.redlock))
            - fieldPath: .purpose
              message: "Correctness requires a backend of class Safe (postgres, etcd, zookeeper, kubernetes, bucket): the memory backend only excludes callers of the same sidecar"
              reason: FieldValueForbidden
              rule: self.purpose != 'Correctness' || !has(self.backend.memory)
            - fieldPath: .acquire.order
              message: "redlock has no queue across its nodes: set acquire.order to Any"
              reason: FieldValueForbidden
              rule: "!has(self.backend.redlock) || self.acquire.order != 'Fifo'"
            - fieldPath: .acquire.retry.jitter
              message: must be Full with redlock, so that callers that split the vote do not retry at the same time
              reason: FieldValueForbidden
              rule: "!has(self.backend.redlock) || self.acquire.retry.jitter == 'Full'"
            - fieldPath: .backend.redlock.nodeTimeout
              message: must be at most a fifth of lease.ttl
              reason: FieldValueInvalid
              rule: "!has(self.backend.redlock) || !has(self.backend.redlock.nodeTimeout) || duration(self.backend.redlock.nodeTimeout) + duration(self.backend.redlock.nodeTimeout) + duration(self.backend.redlock.nodeTimeout) + duration(self.backend.redlock.nodeTimeout) + duration(self.backend.redlock.nodeTimeout) <= duration(self.lease.ttl)"
            - fieldPath: .lease.ttl
              message: "must be at least 1s with etcd: each renewal waits for a majority of the servers to write to disk"
              reason: FieldValueInvalid
              rule: "!has(self.backend.etcd) || duration(self.lease.ttl) >= duration('1s')"
            - fieldPath: .lease.ttl
              message: "must be at least 1s with zookeeper: each renewal waits for a majority of the servers to write to disk"
              reason: FieldValueInvalid
              rule: "!has(self.backend.zookeeper) || duration(self.lease.ttl) >= duration('1s')"
            - fieldPath: .lease.ttl
              message: "must be at least 5s with kubernetes: each renewal is a write to the API server"
              reason: FieldValueInvalid
              rule: "!has(self.backend.kubernetes) || duration(self.lease.ttl) >= duration('5s')"
            - fieldPath: .lease.ttl
              message: "must be at least 5s with bucket: a write can take a second"
              reason: FieldValueInvalid
              rule: "!has(self.backend.bucket) || duration(self.lease.ttl) >= duration('5s')"
          status:
            default:
              observedGeneration: 0
            description: The state of the policy, as observed by the operator.
            nullable: true
            properties:
              backend:
                description: "The configured backend: redis, redlock, postgres, etcd, zookeeper, kubernetes, bucket or memory. Displayed in the BACKEND column."
                maxLength: 16
                minLength: 1
                type: string
              conditions:
                description: The conditions Accepted, BackendReady, Propagated and Ready, each with a reason and a message.
                items:
                  properties:
                    lastTransitionTime:
                      description: When the condition last changed its status, or a move started or stopped waiting for pods.
                      format: date-time
                      type: string
                    message:
                      description: Human-readable details. May be empty.
                      maxLength: 32768
                      type: string
                    observedGeneration:
                      description: Generation of the spec that the condition describes.
                      format: int64
                      minimum: 0
                      type: integer
                    reason:
                      description: The reason for the status, as a machine-readable identifier.
                      maxLength: 1024
                      minLength: 1
                      pattern: ^[A-Za-z]([A-Za-z0-9_,:]*[A-Za-z0-9_])?$
                      type: string
                    status:
                      description: True, False or Unknown.
                      enum:
                      - "True"
                      - "False"
                      - Unknown
                      type: string
                    type:
                      description: Accepted, BackendReady, Propagated or Ready.
                      maxLength: 316
                      pattern: ^([a-z0-9]([-a-z0-9]*[a-z0-9])?(\.[a-z0-9]([-a-z0-9]*[a-z0-9])?)*/)?(([A-Za-z0-9][-A-Za-z0-9_.]*)?[A-Za-z0-9])$
                      type: string
                  required:
                  - lastTransitionTime
                  - message
                  - reason
                  - status
                  - type
                  type: object
                maxItems: 8
                type: array
                x-kubernetes-list-map-keys:
                - type
                x-kubernetes-list-type: map
              observedGeneration:
                description: Generation of the spec that the rest of the status describes.
                format: int64
                minimum: 0
                type: integer
              pods:
                description: Counts of the pods that are bound to the policy.
                properties:
                  bound:
                    default: 0
                    description: Number of pods that reference the policy. Displayed in the PODS column.
                    format: int64
                    maximum: 1000000
                    minimum: 0
                    type: integer
                  current:
                    default: 0
                    description: Number of bound pods whose sidecar uses the latest generation of the policy.
                    format: int64
                    maximum: 1000000
                    minimum: 0
                    type: integer
                  ready:
                    default: 0
                    description: Number of bound pods whose sidecar can acquire locks from the backend.
                    format: int64
                    maximum: 1000000
                    minimum: 0
                    type: integer
                type: object
            type: object
        required:
        - spec
        title: LockPolicy
        type: object
        x-kubernetes-validations:
        - message: metadata.name must be 1 to 63 lower-case letters, digits or hyphens, and must start and end with a letter or digit
          rule: self.metadata.name.matches('^[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?$')
    served: true
    storage: true
    subresources:
      status: {}
