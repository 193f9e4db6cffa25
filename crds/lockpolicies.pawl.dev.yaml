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
    - description: Accepted, backend reachable, and known to every bound sidecar
      jsonPath: .status.conditions[?(@.type=="Ready")].status
      name: Ready
      type: string
    - description: Where the locks are kept
      jsonPath: .status.backend
      name: Backend
      type: string
    - description: The order of service for a key
      jsonPath: .spec.acquire.order
      name: Order
      type: string
    - description: Default time to live of a lease
      jsonPath: .spec.lease.ttl
      name: TTL
      type: string
    - description: Pods that are bound to the policy
      jsonPath: .status.pods.bound
      name: Pods
      type: integer
    - description: Time since the policy was created
      jsonPath: .metadata.creationTimestamp
      name: Age
      type: date
    name: v1alpha1
    schema:
      openAPIV3Schema:
        description: A LockPolicy says which backend keeps the locks of the pods that name it, how long leases live, how callers queue and which keys they may lock.
        properties:
          spec:
            description: The backend that keeps the locks, how long leases live, and which keys may be locked.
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
                    description: Longest wait that a caller without an event stream may ask for. 0s to 1h. Default 1m.
                    maxLength: 28
                    minLength: 2
                    pattern: ^([0-9]{1,5}(h|m|s|ms)){1,4}$
                    type: string
                  order:
                    default: Fifo
                    description: 'Which waiter gets the key next: Fifo (first come, first served, across all pods) or Any (fastest: waiters of the holding pod may pass others, up to 16 times in a row). redlock has no queue across its nodes and needs Any. Default Fifo.'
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
                    description: Pauses between attempts of a waiter that the backend cannot wake, and after errors of the backend.
                    properties:
                      factor:
                        default: 2
                        description: Factor by which the upper bound grows each time. 1 to 10. Default 2.
                        format: int64
                        maximum: 10
                        minimum: 1
                        type: integer
                      initial:
                        default: 50ms
                        description: Upper bound of the first pause. 1ms to 1m, at most max. Default 50ms.
                        maxLength: 28
                        minLength: 2
                        pattern: ^([0-9]{1,5}(h|m|s|ms)){1,4}$
                        type: string
                      jitter:
                        default: Full
                        description: 'How a pause is randomized below its upper bound: Full (drawn evenly from 0 to the bound, so that callers that failed together do not retry together) or None (exactly the bound). redlock needs Full. Default Full.'
                        enum:
                        - Full
                        - None
                        type: string
                      max:
                        default: 2s
                        description: Upper bound of every pause. 1ms to 1m. Default 2s.
                        maxLength: 28
                        minLength: 2
                        pattern: ^([0-9]{1,5}(h|m|s|ms)){1,4}$
                        type: string
                    type: object
                    x-kubernetes-validations:
                    - fieldPath: .initial
                      message: must be between 1ms and 1m
                      reason: FieldValueInvalid
                      rule: '!has(self.initial) || (duration(self.initial) >= duration(''1ms'') && duration(self.initial) <= duration(''1m''))'
                    - fieldPath: .max
                      message: must be between 1ms and 1m
                      reason: FieldValueInvalid
                      rule: '!has(self.max) || (duration(self.max) >= duration(''1ms'') && duration(self.max) <= duration(''1m''))'
                    - fieldPath: .initial
                      message: must not be longer than retry.max
                      reason: FieldValueInvalid
                      rule: duration(self.initial) <= duration(self.max)
                  wait:
                    default: 0s
                    description: 'How long an acquire waits in the queue when the caller does not say. 0s to maxWait. Default 0s: it is answered at once.'
                    maxLength: 28
                    minLength: 2
                    pattern: ^([0-9]{1,5}(h|m|s|ms)){1,4}$
                    type: string
                type: object
                x-kubernetes-validations:
                - fieldPath: .wait
                  message: must be between 0s and 1h
                  reason: FieldValueInvalid
                  rule: '!has(self.wait) || (duration(self.wait) >= duration(''0s'') && duration(self.wait) <= duration(''1h''))'
                - fieldPath: .maxWait
                  message: must be between 0s and 1h
                  reason: FieldValueInvalid
                  rule: '!has(self.maxWait) || (duration(self.maxWait) >= duration(''0s'') && duration(self.maxWait) <= duration(''1h''))'
                - fieldPath: .wait
                  message: must not be longer than acquire.maxWait
                  reason: FieldValueInvalid
                  rule: duration(self.wait) <= duration(self.maxWait)
              backend:
                description: The backend that keeps the locks. Exactly one field is set.
                properties:
                  bucket:
                    description: 'A bucket of S3, Google Cloud Storage or Azure; there is no server to run. Class Safe, for coarse locks: needs lease.ttl of 5s or more, and waiters poll.'
                    properties:
                      credentialsSecretRef:
                        description: 'Secret with the keys username and password: access key id and secret key (S3), service account and its JSON key (Google), storage account and its key (Azure). Absent: the pod''s own identity. Re-read when it changes.'
                        properties:
                          name:
                            description: 'Name of the Secret, in the policy''s own namespace. 1 to 253 characters. Without a cluster the name is not used: the sidecar reads the files in its directory of secrets.'
                            maxLength: 253
                            minLength: 1
                            pattern: ^[a-z0-9]([a-z0-9.-]*[a-z0-9])?$
                            type: string
                        required:
                        - name
                        type: object
                      endpoint:
                        description: 'The server, such as https://minio:9000. Absent: the cloud''s own; az:// needs that of the storage account. Up to 512 characters.'
                        maxLength: 512
                        minLength: 1
                        type: string
                      region:
                        description: 'The region of an S3 bucket. Absent: that of the pod''s identity, or us-east-1. 1 to 63 characters.'
                        maxLength: 63
                        minLength: 1
                        pattern: ^[A-Za-z0-9_-]+$
                        type: string
                      tls:
                        description: 'TLS to the server. Absent: https:// verifies against the default authorities.'
                        properties:
                          caSecretRef:
                            description: 'Secret whose key ca.crt contains the trusted authorities (PEM, one or more certificates). Absent: the default authorities, which are the system''s, or else those of the public web. Reloaded when it changes.'
                            properties:
                              name:
                                description: 'Name of the Secret, in the policy''s own namespace. 1 to 253 characters. Without a cluster the name is not used: the sidecar reads the files in its directory of secrets.'
                                maxLength: 253
                                minLength: 1
                                pattern: ^[a-z0-9]([a-z0-9.-]*[a-z0-9])?$
                                type: string
                            required:
                            - name
                            type: object
                          clientCertSecretRef:
                            description: 'Secret whose keys tls.crt and tls.key contain the client certificate and its key (PEM). Absent: no client certificate. Reloaded when it changes.'
                            properties:
                              name:
                                description: 'Name of the Secret, in the policy''s own namespace. 1 to 253 characters. Without a cluster the name is not used: the sidecar reads the files in its directory of secrets.'
                                maxLength: 253
                                minLength: 1
                                pattern: ^[a-z0-9]([a-z0-9.-]*[a-z0-9])?$
                                type: string
                            required:
                            - name
                            type: object
                          serverName:
                            description: 'Name that the server''s certificate must be valid for. Absent: the host of the address. 1 to 253 characters.'
                            maxLength: 253
                            minLength: 1
                            pattern: ^[A-Za-z0-9]([A-Za-z0-9-]*[A-Za-z0-9])?([.][A-Za-z0-9]([A-Za-z0-9-]*[A-Za-z0-9])?)*$
                            type: string
                        type: object
                      url:
                        description: 'The bucket and an optional folder in it: s3://bucket/prefix, gs://bucket/prefix or az://container/prefix. Up to 512 characters.'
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
                      rule: '!has(self.endpoint) || self.endpoint.matches(''^https?://(((25[0-5]|2[0-4][0-9]|1[0-9][0-9]|[1-9]?[0-9])[.]){3}(25[0-5]|2[0-4][0-9]|1[0-9][0-9]|[1-9]?[0-9])|([A-Za-z0-9_]([A-Za-z0-9_-]*[A-Za-z0-9_])?[.])*[A-Za-z]([A-Za-z0-9_-]*[A-Za-z0-9])?|\\[[0-9A-Fa-f:]{2,39}\\])(:([1-9][0-9]{0,3}|[1-5][0-9]{4}|6[0-4][0-9]{3}|65[0-4][0-9]{2}|655[0-2][0-9]|6553[0-5]))?(/[A-Za-z0-9_-]+)*$'')'
                    - fieldPath: .endpoint
                      message: 'must not contain a password: put it into the Secret named by credentialsSecretRef'
                      reason: FieldValueForbidden
                      rule: '!has(self.endpoint) || !self.endpoint.matches(''^[a-z]+://[^/@]*:[^/@]*@'')'
                    - fieldPath: .endpoint
                      message: must not be a link-local address or a metadata service
                      reason: FieldValueForbidden
                      rule: '!has(self.endpoint) || !self.endpoint.matches(''(?i)^([a-z]+://([^/@]*@)?([^/@]*,)?)?(169[.]254[.]|100[.]100[.]100[.]200([,:/]|$)|metadata[.]goog|instance-data[.]ec2[.]internal|\\[fe[89ab][0-9a-f]:|\\[fd00:ec2:|\\[64:ff9b:|\\[[0:]*:ffff:|\\[[0:]*:a9fe:)'')'
                    - fieldPath: .url
                      message: must be s3://bucket/prefix, gs://bucket/prefix or az://container/prefix
                      reason: FieldValueInvalid
                      rule: self.url.matches('^(s3|gs|az)://[a-z0-9][a-z0-9._-]+(/[A-Za-z0-9_-][A-Za-z0-9._-]*)*/?$')
                    - fieldPath: .endpoint
                      message: is needed with az://, such as https://account.blob.core.windows.net
                      reason: FieldValueInvalid
                      rule: '!self.url.startsWith(''az://'') || has(self.endpoint)'
                    - fieldPath: .tls
                      message: needs an https:// endpoint
                      reason: FieldValueForbidden
                      rule: '!has(self.tls) || !has(self.endpoint) || self.endpoint.startsWith(''https://'')'
                  etcd:
                    description: etcd 3.4 or newer. Class Safe. Needs lease.ttl of 1s or more, since each renewal waits for a majority's disks.
                    properties:
                      credentialsSecretRef:
                        description: 'Secret whose keys username and password are used to log in. Absent: none. Re-read when it changes.'
                        properties:
                          name:
                            description: 'Name of the Secret, in the policy''s own namespace. 1 to 253 characters. Without a cluster the name is not used: the sidecar reads the files in its directory of secrets.'
                            maxLength: 253
                            minLength: 1
                            pattern: ^[a-z0-9]([a-z0-9.-]*[a-z0-9])?$
                            type: string
                        required:
                        - name
                        type: object
                      endpoints:
                        description: 'Client URLs of the members of one cluster: http://host:port, or https:// for TLS. Port 2379 when left out. 1 to 9, all different, up to 512 characters each.'
                        items:
                          maxLength: 512
                          minLength: 1
                          type: string
                        maxItems: 9
                        minItems: 1
                        type: array
                        x-kubernetes-list-type: set
                      tls:
                        description: TLS to the members; it needs https:// endpoints. https:// without it verifies against the default authorities.
                        properties:
                          caSecretRef:
                            description: 'Secret whose key ca.crt contains the trusted authorities (PEM, one or more certificates). Absent: the default authorities, which are the system''s, or else those of the public web. Reloaded when it changes.'
                            properties:
                              name:
                                description: 'Name of the Secret, in the policy''s own namespace. 1 to 253 characters. Without a cluster the name is not used: the sidecar reads the files in its directory of secrets.'
                                maxLength: 253
                                minLength: 1
                                pattern: ^[a-z0-9]([a-z0-9.-]*[a-z0-9])?$
                                type: string
                            required:
                            - name
                            type: object
                          clientCertSecretRef:
                            description: 'Secret whose keys tls.crt and tls.key contain the client certificate and its key (PEM). Absent: no client certificate. Reloaded when it changes.'
                            properties:
                              name:
                                description: 'Name of the Secret, in the policy''s own namespace. 1 to 253 characters. Without a cluster the name is not used: the sidecar reads the files in its directory of secrets.'
                                maxLength: 253
                                minLength: 1
                                pattern: ^[a-z0-9]([a-z0-9.-]*[a-z0-9])?$
                                type: string
                            required:
                            - name
                            type: object
                          serverName:
                            description: 'Name that the server''s certificate must be valid for. Absent: the host of the address. 1 to 253 characters.'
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
                      message: must be http://host:port or https://host:port each
                      reason: FieldValueInvalid
                      rule: self.endpoints.all(x, x.matches('^https?://(((25[0-5]|2[0-4][0-9]|1[0-9][0-9]|[1-9]?[0-9])[.]){3}(25[0-5]|2[0-4][0-9]|1[0-9][0-9]|[1-9]?[0-9])|([A-Za-z0-9_]([A-Za-z0-9_-]*[A-Za-z0-9_])?[.])*[A-Za-z]([A-Za-z0-9_-]*[A-Za-z0-9])?|\\[[0-9A-Fa-f:]{2,39}\\])(:([1-9][0-9]{0,3}|[1-5][0-9]{4}|6[0-4][0-9]{3}|65[0-4][0-9]{2}|655[0-2][0-9]|6553[0-5]))?$'))
                    - fieldPath: .endpoints
                      message: 'must not contain a password: put it into the Secret named by credentialsSecretRef'
                      reason: FieldValueForbidden
                      rule: self.endpoints.all(x, !x.matches('^[a-z]+://[^/@]*:[^/@]*@'))
                    - fieldPath: .endpoints
                      message: must not be a link-local address or a metadata service
                      reason: FieldValueForbidden
                      rule: self.endpoints.all(x, !x.matches('(?i)^([a-z]+://([^/@]*@)?([^/@]*,)?)?(169[.]254[.]|100[.]100[.]100[.]200([,:/]|$)|metadata[.]goog|instance-data[.]ec2[.]internal|\\[fe[89ab][0-9a-f]:|\\[fd00:ec2:|\\[64:ff9b:|\\[[0:]*:ffff:|\\[[0:]*:a9fe:)'))
                    - fieldPath: .tls
                      message: needs https:// endpoints
                      reason: FieldValueForbidden
                      rule: '!has(self.tls) || self.endpoints.all(x, x.startsWith(''https://''))'
                  kubernetes:
                    description: 'Leases (coordination.k8s.io/v1) in the policy''s namespace; no other server is needed. Class Safe, for coarse locks: needs lease.ttl of 5s or more, so that renewals do not load the API server.'
                    type: object
                  memory:
                    description: 'The memory of each sidecar. Class Local: it excludes only callers of the same sidecar; for development and tests.'
                    type: object
                  postgres:
                    description: PostgreSQL. Class Safe.
                    properties:
                      credentialsSecretRef:
                        description: 'Secret whose keys username (may be missing) and password are used to log in; its username wins over the URL''s. Absent: no password. Re-read when it changes.'
                        properties:
                          name:
                            description: 'Name of the Secret, in the policy''s own namespace. 1 to 253 characters. Without a cluster the name is not used: the sidecar reads the files in its directory of secrets.'
                            maxLength: 253
                            minLength: 1
                            pattern: ^[a-z0-9]([a-z0-9.-]*[a-z0-9])?$
                            type: string
                        required:
                        - name
                        type: object
                      mode:
                        default: Advisory
                        description: 'How a lock is kept: Advisory (a row, and an advisory lock of one pinned connection a sidecar; commits do not wait for the disk; needs a direct connection) or Row (a row alone, on the disk before it is answered; works behind a transaction pooler). Default Advisory.'
                        enum:
                        - Advisory
                        - Row
                        type: string
                      schema:
                        default: pawl
                        description: Schema of Pawl's tables; made on first use where the user may. 1 to 63 characters of lower-case letters, digits and _, not starting with a digit or pg_. Default pawl.
                        maxLength: 63
                        minLength: 1
                        pattern: ^[a-z_][a-z0-9_]*$
                        type: string
                      tls:
                        description: 'TLS to the server, verified in full. Absent: plain text. Not with a Unix socket.'
                        properties:
                          caSecretRef:
                            description: 'Secret whose key ca.crt contains the trusted authorities (PEM, one or more certificates). Absent: the default authorities, which are the system''s, or else those of the public web. Reloaded when it changes.'
                            properties:
                              name:
                                description: 'Name of the Secret, in the policy''s own namespace. 1 to 253 characters. Without a cluster the name is not used: the sidecar reads the files in its directory of secrets.'
                                maxLength: 253
                                minLength: 1
                                pattern: ^[a-z0-9]([a-z0-9.-]*[a-z0-9])?$
                                type: string
                            required:
                            - name
                            type: object
                          clientCertSecretRef:
                            description: 'Secret whose keys tls.crt and tls.key contain the client certificate and its key (PEM). Absent: no client certificate. Reloaded when it changes.'
                            properties:
                              name:
                                description: 'Name of the Secret, in the policy''s own namespace. 1 to 253 characters. Without a cluster the name is not used: the sidecar reads the files in its directory of secrets.'
                                maxLength: 253
                                minLength: 1
                                pattern: ^[a-z0-9]([a-z0-9.-]*[a-z0-9])?$
                                type: string
                            required:
                            - name
                            type: object
                          serverName:
                            description: 'Name that the server''s certificate must be valid for. Absent: the host of the address. 1 to 253 characters.'
                            maxLength: 253
                            minLength: 1
                            pattern: ^[A-Za-z0-9]([A-Za-z0-9-]*[A-Za-z0-9])?([.][A-Za-z0-9]([A-Za-z0-9-]*[A-Za-z0-9])?)*$
                            type: string
                        type: object
                      url:
                        description: 'The server and database: postgres://host:port/database. Port 5432 when left out. A user name may stand before the host, a password may not: it belongs into the Secret. Up to 8 servers of one cluster may be named, as in postgres://a:5432,b:5432/database: the primary serves, and servers that are not one cluster are refused. For a Unix socket on the sidecar''s machine: postgres:///database?host=/run/postgresql. No other parameters. Up to 512 characters.'
                        maxLength: 512
                        minLength: 1
                        type: string
                    required:
                    - url
                    type: object
                    x-kubernetes-validations:
                    - fieldPath: .url
                      message: must be postgres://host:port/database, with up to 8 servers host:port,host:port and without parameters, or postgres:///database?host=/directory for a Unix socket
                      reason: FieldValueInvalid
                      rule: self.url.matches('^postgres(ql)?://([^/?#@ ]*@)?(((25[0-5]|2[0-4][0-9]|1[0-9][0-9]|[1-9]?[0-9])[.]){3}(25[0-5]|2[0-4][0-9]|1[0-9][0-9]|[1-9]?[0-9])|([A-Za-z0-9_]([A-Za-z0-9_-]*[A-Za-z0-9_])?[.])*[A-Za-z]([A-Za-z0-9_-]*[A-Za-z0-9])?|\\[[0-9A-Fa-f:]{2,39}\\])(:([1-9][0-9]{0,3}|[1-5][0-9]{4}|6[0-4][0-9]{3}|65[0-4][0-9]{2}|655[0-2][0-9]|6553[0-5]))?(,(((25[0-5]|2[0-4][0-9]|1[0-9][0-9]|[1-9]?[0-9])[.]){3}(25[0-5]|2[0-4][0-9]|1[0-9][0-9]|[1-9]?[0-9])|([A-Za-z0-9_]([A-Za-z0-9_-]*[A-Za-z0-9_])?[.])*[A-Za-z]([A-Za-z0-9_-]*[A-Za-z0-9])?|\\[[0-9A-Fa-f:]{2,39}\\])(:([1-9][0-9]{0,3}|[1-5][0-9]{4}|6[0-4][0-9]{3}|65[0-4][0-9]{2}|655[0-2][0-9]|6553[0-5]))?){0,7}/[A-Za-z0-9_-]{1,63}$|^postgres(ql)?://([^/?#@ ]*@)?/[A-Za-z0-9_-]{1,63}[?]host=/[A-Za-z0-9_./-]{1,90}(&port=[1-9][0-9]{0,4})?$')
                    - fieldPath: .url
                      message: 'must not contain a password: put it into the Secret named by credentialsSecretRef'
                      reason: FieldValueForbidden
                      rule: '!self.url.matches(''^[a-z]+://[^/@]*:[^/@]*@'')'
                    - fieldPath: .url
                      message: must not be a link-local address or a metadata service
                      reason: FieldValueForbidden
                      rule: '!self.url.matches(''(?i)^([a-z]+://([^/@]*@)?([^/@]*,)?)?(169[.]254[.]|100[.]100[.]100[.]200([,:/]|$)|metadata[.]goog|instance-data[.]ec2[.]internal|\\[fe[89ab][0-9a-f]:|\\[fd00:ec2:|\\[64:ff9b:|\\[[0:]*:ffff:|\\[[0:]*:a9fe:)'')'
                    - fieldPath: .tls
                      message: must be absent with a Unix socket, which has no TLS and does not leave the machine
                      reason: FieldValueForbidden
                      rule: '!has(self.tls) || !self.url.contains(''?host=/'')'
                    - fieldPath: .schema
                      message: must not start with pg_, which PostgreSQL keeps for itself
                      reason: FieldValueForbidden
                      rule: '!self.schema.startsWith(''pg_'')'
                  redis:
                    description: 'One Redis or Valkey. Class BestEffort: a failover can forget a lock; safe with fencing at the resource.'
                    properties:
                      cluster:
                        description: A Redis Cluster. A lock lies on one of its nodes.
                        properties:
                          nodes:
                            description: Nodes to ask first for the rest of the cluster, host:port each. 1 to 15, all different.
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
                          message: must be host:port each
                          reason: FieldValueInvalid
                          rule: self.nodes.all(x, x.matches('^(((25[0-5]|2[0-4][0-9]|1[0-9][0-9]|[1-9]?[0-9])[.]){3}(25[0-5]|2[0-4][0-9]|1[0-9][0-9]|[1-9]?[0-9])|([A-Za-z0-9_]([A-Za-z0-9_-]*[A-Za-z0-9_])?[.])*[A-Za-z]([A-Za-z0-9_-]*[A-Za-z0-9])?|\\[[0-9A-Fa-f:]{2,39}\\]):([1-9][0-9]{0,3}|[1-5][0-9]{4}|6[0-4][0-9]{3}|65[0-4][0-9]{2}|655[0-2][0-9]|6553[0-5])$'))
                        - fieldPath: .nodes
                          message: 'must not contain a password: put it into the Secret named by credentialsSecretRef'
                          reason: FieldValueForbidden
                          rule: self.nodes.all(x, !x.matches('^[a-z]+://[^/@]*:[^/@]*@'))
                        - fieldPath: .nodes
                          message: must not be a link-local address or a metadata service
                          reason: FieldValueForbidden
                          rule: self.nodes.all(x, !x.matches('(?i)^([a-z]+://([^/@]*@)?([^/@]*,)?)?(169[.]254[.]|100[.]100[.]100[.]200([,:/]|$)|metadata[.]goog|instance-data[.]ec2[.]internal|\\[fe[89ab][0-9a-f]:|\\[fd00:ec2:|\\[64:ff9b:|\\[[0:]*:ffff:|\\[[0:]*:a9fe:)'))
                      credentialsSecretRef:
                        description: 'Secret whose keys username (may be missing) and password are used to log in. Absent: no password. Re-read when it changes.'
                        properties:
                          name:
                            description: 'Name of the Secret, in the policy''s own namespace. 1 to 253 characters. Without a cluster the name is not used: the sidecar reads the files in its directory of secrets.'
                            maxLength: 253
                            minLength: 1
                            pattern: ^[a-z0-9]([a-z0-9.-]*[a-z0-9])?$
                            type: string
                        required:
                        - name
                        type: object
                      eviction:
                        default: Refuse
                        description: 'What to do when the server may evict keys, and so forget locks (maxmemory-policy other than noeviction): Refuse (grant nothing and say so) or Allow (take the risk and say so). Default Refuse.'
                        enum:
                        - Refuse
                        - Allow
                        type: string
                      keepTokens:
                        description: 'How long the last fencing token of a key is kept after the key''s last use. Tokens climb even if the server''s clock is set back by up to this much. A key that is not used any more takes about 200 bytes of the server''s memory for this long. 2h to 720h. Absent: 24h.'
                        maxLength: 28
                        minLength: 2
                        pattern: ^([0-9]{1,5}(h|m|s|ms)){1,4}$
                        type: string
                      sentinel:
                        description: A primary that Redis Sentinel finds and replaces.
                        properties:
                          credentialsSecretRef:
                            description: 'Secret whose keys username (may be missing) and password are used to log in at the Sentinels. Absent: no password there.'
                            properties:
                              name:
                                description: 'Name of the Secret, in the policy''s own namespace. 1 to 253 characters. Without a cluster the name is not used: the sidecar reads the files in its directory of secrets.'
                                maxLength: 253
                                minLength: 1
                                pattern: ^[a-z0-9]([a-z0-9.-]*[a-z0-9])?$
                                type: string
                            required:
                            - name
                            type: object
                          database:
                            default: 0
                            description: Number of the database at the primary. 0 to 99999. Default 0.
                            format: int64
                            maximum: 99999
                            minimum: 0
                            type: integer
                          masterName:
                            description: Name of the primary, as in the Sentinels' configuration. 1 to 128 characters of letters, digits, dot, underscore and hyphen.
                            maxLength: 128
                            minLength: 1
                            pattern: ^[A-Za-z0-9._-]+$
                            type: string
                          nodes:
                            description: The Sentinels, host:port each (usually port 26379). 1 to 15, all different.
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
                          message: must be host:port each
                          reason: FieldValueInvalid
                          rule: self.nodes.all(x, x.matches('^(((25[0-5]|2[0-4][0-9]|1[0-9][0-9]|[1-9]?[0-9])[.]){3}(25[0-5]|2[0-4][0-9]|1[0-9][0-9]|[1-9]?[0-9])|([A-Za-z0-9_]([A-Za-z0-9_-]*[A-Za-z0-9_])?[.])*[A-Za-z]([A-Za-z0-9_-]*[A-Za-z0-9])?|\\[[0-9A-Fa-f:]{2,39}\\]):([1-9][0-9]{0,3}|[1-5][0-9]{4}|6[0-4][0-9]{3}|65[0-4][0-9]{2}|655[0-2][0-9]|6553[0-5])$'))
                        - fieldPath: .nodes
                          message: 'must not contain a password: put it into the Secret named by credentialsSecretRef'
                          reason: FieldValueForbidden
                          rule: self.nodes.all(x, !x.matches('^[a-z]+://[^/@]*:[^/@]*@'))
                        - fieldPath: .nodes
                          message: must not be a link-local address or a metadata service
                          reason: FieldValueForbidden
                          rule: self.nodes.all(x, !x.matches('(?i)^([a-z]+://([^/@]*@)?([^/@]*,)?)?(169[.]254[.]|100[.]100[.]100[.]200([,:/]|$)|metadata[.]goog|instance-data[.]ec2[.]internal|\\[fe[89ab][0-9a-f]:|\\[fd00:ec2:|\\[64:ff9b:|\\[[0:]*:ffff:|\\[[0:]*:a9fe:)'))
                      tls:
                        description: TLS to the server. It needs a rediss:// URL; rediss:// without it verifies against the default authorities.
                        properties:
                          caSecretRef:
                            description: 'Secret whose key ca.crt contains the trusted authorities (PEM, one or more certificates). Absent: the default authorities, which are the system''s, or else those of the public web. Reloaded when it changes.'
                            properties:
                              name:
                                description: 'Name of the Secret, in the policy''s own namespace. 1 to 253 characters. Without a cluster the name is not used: the sidecar reads the files in its directory of secrets.'
                                maxLength: 253
                                minLength: 1
                                pattern: ^[a-z0-9]([a-z0-9.-]*[a-z0-9])?$
                                type: string
                            required:
                            - name
                            type: object
                          clientCertSecretRef:
                            description: 'Secret whose keys tls.crt and tls.key contain the client certificate and its key (PEM). Absent: no client certificate. Reloaded when it changes.'
                            properties:
                              name:
                                description: 'Name of the Secret, in the policy''s own namespace. 1 to 253 characters. Without a cluster the name is not used: the sidecar reads the files in its directory of secrets.'
                                maxLength: 253
                                minLength: 1
                                pattern: ^[a-z0-9]([a-z0-9.-]*[a-z0-9])?$
                                type: string
                            required:
                            - name
                            type: object
                          serverName:
                            description: 'Name that the server''s certificate must be valid for. Absent: the host of the address. 1 to 253 characters.'
                            maxLength: 253
                            minLength: 1
                            pattern: ^[A-Za-z0-9]([A-Za-z0-9-]*[A-Za-z0-9])?([.][A-Za-z0-9]([A-Za-z0-9-]*[A-Za-z0-9])?)*$
                            type: string
                        type: object
                      url:
                        description: 'A standalone server: redis://host:port/database, or rediss:// for TLS. Port 6379 and database 0 when left out. A user name may stand before the host, a password may not: it belongs into the Secret. For a Unix socket on the sidecar''s machine: unix:///run/redis/redis.sock, with ?db=number for another database. Up to 512 characters.'
                        maxLength: 512
                        minLength: 1
                        type: string
                      waitReplicas:
                        default: 0
                        description: 'How many replicas must confirm a lock (WAIT) before it is granted; with fewer it is taken back and refused with 503. 0 to 5. Default 0: none, and a failover may forget locks.'
                        format: int64
                        maximum: 5
                        minimum: 0
                        type: integer
                    type: object
                    x-kubernetes-validations:
                    - message: must have exactly one of url, sentinel, cluster
                      reason: FieldValueInvalid
                      rule: '(has(self.url) ? 1 : 0) + (has(self.sentinel) ? 1 : 0) + (has(self.cluster) ? 1 : 0) == 1'
                    - fieldPath: .url
                      message: must be redis://host:port/database, rediss://host:port/database or unix:///path/of/the.sock
                      reason: FieldValueInvalid
                      rule: '!has(self.url) || self.url.matches(''^rediss?://([^/?#@ ]*@)?(((25[0-5]|2[0-4][0-9]|1[0-9][0-9]|[1-9]?[0-9])[.]){3}(25[0-5]|2[0-4][0-9]|1[0-9][0-9]|[1-9]?[0-9])|([A-Za-z0-9_]([A-Za-z0-9_-]*[A-Za-z0-9_])?[.])*[A-Za-z]([A-Za-z0-9_-]*[A-Za-z0-9])?|\\[[0-9A-Fa-f:]{2,39}\\])(:([1-9][0-9]{0,3}|[1-5][0-9]{4}|6[0-4][0-9]{3}|65[0-4][0-9]{2}|655[0-2][0-9]|6553[0-5]))?(/[0-9]{0,5})?$|^unix:///[A-Za-z0-9_./-]{1,106}([?]db=[0-9]{1,5})?$'')'
                    - fieldPath: .url
                      message: 'must not contain a password: put it into the Secret named by credentialsSecretRef'
                      reason: FieldValueForbidden
                      rule: '!has(self.url) || !self.url.matches(''^[a-z]+://[^/@]*:[^/@]*@'')'
                    - fieldPath: .url
                      message: must not be a link-local address or a metadata service
                      reason: FieldValueForbidden
                      rule: '!has(self.url) || !self.url.matches(''(?i)^([a-z]+://([^/@]*@)?([^/@]*,)?)?(169[.]254[.]|100[.]100[.]100[.]200([,:/]|$)|metadata[.]goog|instance-data[.]ec2[.]internal|\\[fe[89ab][0-9a-f]:|\\[fd00:ec2:|\\[64:ff9b:|\\[[0:]*:ffff:|\\[[0:]*:a9fe:)'')'
                    - fieldPath: .tls
                      message: needs a rediss:// URL; a Unix socket has no TLS
                      reason: FieldValueForbidden
                      rule: '!has(self.tls) || !has(self.url) || self.url.startsWith(''rediss://'')'
                    - fieldPath: .keepTokens
                      message: must be between 2h and 720h
                      reason: FieldValueInvalid
                      rule: '!has(self.keepTokens) || (duration(self.keepTokens) >= duration(''2h'') && duration(self.keepTokens) <= duration(''720h''))'
                  redlock:
                    description: 'An odd number of independent Redis servers that decide by majority. Class BestEffort: safe with fencing at the resource. Needs acquire.order Any.'
                    properties:
                      credentialsSecretRef:
                        description: 'Secret whose keys username (may be missing) and password are used to log in, the same at every node. Absent: no password. Re-read when it changes.'
                        properties:
                          name:
                            description: 'Name of the Secret, in the policy''s own namespace. 1 to 253 characters. Without a cluster the name is not used: the sidecar reads the files in its directory of secrets.'
                            maxLength: 253
                            minLength: 1
                            pattern: ^[a-z0-9]([a-z0-9.-]*[a-z0-9])?$
                            type: string
                        required:
                        - name
                        type: object
                      keepTokens:
                        description: 'How long each node keeps the last fencing token of a key after the key''s last use, as redis.keepTokens does. 2h to 720h. Absent: 24h.'
                        maxLength: 28
                        minLength: 2
                        pattern: ^([0-9]{1,5}(h|m|s|ms)){1,4}$
                        type: string
                      nodeTimeout:
                        description: 'How long one node may take to answer before it counts as down. 1ms to 10s, and at most a fifth of lease.ttl, since what is spent on waiting is missing from the lease. Absent: a twentieth of the ttl, between 5ms and 250ms.'
                        maxLength: 28
                        minLength: 2
                        pattern: ^([0-9]{1,5}(h|m|s|ms)){1,4}$
                        type: string
                      nodes:
                        description: 'The servers: independent of each other, none a replica of another. 3 to 15, an odd number, all different.'
                        items:
                          description: One of the servers.
                          properties:
                            url:
                              description: 'The server: redis://host:port/database, or rediss:// for TLS. Without user name, and with the port, so that the same server is not counted twice. Database 0 when left out. Up to 512 characters.'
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
                        description: TLS to every node; it needs rediss:// URLs. rediss:// without it verifies against the default authorities.
                        properties:
                          caSecretRef:
                            description: 'Secret whose key ca.crt contains the trusted authorities (PEM, one or more certificates). Absent: the default authorities, which are the system''s, or else those of the public web. Reloaded when it changes.'
                            properties:
                              name:
                                description: 'Name of the Secret, in the policy''s own namespace. 1 to 253 characters. Without a cluster the name is not used: the sidecar reads the files in its directory of secrets.'
                                maxLength: 253
                                minLength: 1
                                pattern: ^[a-z0-9]([a-z0-9.-]*[a-z0-9])?$
                                type: string
                            required:
                            - name
                            type: object
                          clientCertSecretRef:
                            description: 'Secret whose keys tls.crt and tls.key contain the client certificate and its key (PEM). Absent: no client certificate. Reloaded when it changes.'
                            properties:
                              name:
                                description: 'Name of the Secret, in the policy''s own namespace. 1 to 253 characters. Without a cluster the name is not used: the sidecar reads the files in its directory of secrets.'
                                maxLength: 253
                                minLength: 1
                                pattern: ^[a-z0-9]([a-z0-9.-]*[a-z0-9])?$
                                type: string
                            required:
                            - name
                            type: object
                          serverName:
                            description: 'Name that the server''s certificate must be valid for. Absent: the host of the address. 1 to 253 characters.'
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
                      message: must be an odd number of nodes, so that there is always a majority
                      reason: FieldValueInvalid
                      rule: size(self.nodes) % 2 == 1
                    - fieldPath: .nodes
                      message: 'must be different servers: no host and port twice, also not with another database'
                      reason: FieldValueInvalid
                      rule: self.nodes.all(x, !x.url.contains('//') || self.nodes.exists_one(y, y.url.contains('//') && y.url.lowerAscii().split('/')[2] == x.url.lowerAscii().split('/')[2]))
                    - fieldPath: .nodes
                      message: must be redis://host:port or rediss://host:port each, without user name and with the port
                      reason: FieldValueInvalid
                      rule: self.nodes.all(x, x.url.matches('^rediss?://(((25[0-5]|2[0-4][0-9]|1[0-9][0-9]|[1-9]?[0-9])[.]){3}(25[0-5]|2[0-4][0-9]|1[0-9][0-9]|[1-9]?[0-9])|([A-Za-z0-9_]([A-Za-z0-9_-]*[A-Za-z0-9_])?[.])*[A-Za-z]([A-Za-z0-9_-]*[A-Za-z0-9])?|\\[[0-9A-Fa-f:]{2,39}\\]):([1-9][0-9]{0,3}|[1-5][0-9]{4}|6[0-4][0-9]{3}|65[0-4][0-9]{2}|655[0-2][0-9]|6553[0-5])(/[0-9]{0,5})?$'))
                    - fieldPath: .nodes
                      message: 'must not contain a password: put it into the Secret named by credentialsSecretRef'
                      reason: FieldValueForbidden
                      rule: self.nodes.all(x, !x.url.matches('^[a-z]+://[^/@]*:[^/@]*@'))
                    - fieldPath: .nodes
                      message: must not be a link-local address or a metadata service
                      reason: FieldValueForbidden
                      rule: self.nodes.all(x, !x.url.matches('(?i)^([a-z]+://([^/@]*@)?([^/@]*,)?)?(169[.]254[.]|100[.]100[.]100[.]200([,:/]|$)|metadata[.]goog|instance-data[.]ec2[.]internal|\\[fe[89ab][0-9a-f]:|\\[fd00:ec2:|\\[64:ff9b:|\\[[0:]*:ffff:|\\[[0:]*:a9fe:)'))
                    - fieldPath: .nodeTimeout
                      message: must be between 1ms and 10s
                      reason: FieldValueInvalid
                      rule: '!has(self.nodeTimeout) || (duration(self.nodeTimeout) >= duration(''1ms'') && duration(self.nodeTimeout) <= duration(''10s''))'
                    - fieldPath: .tls
                      message: needs rediss:// URLs
                      reason: FieldValueForbidden
                      rule: '!has(self.tls) || self.nodes.all(x, x.url.startsWith(''rediss://''))'
                    - fieldPath: .keepTokens
                      message: must be between 2h and 720h
                      reason: FieldValueInvalid
                      rule: '!has(self.keepTokens) || (duration(self.keepTokens) >= duration(''2h'') && duration(self.keepTokens) <= duration(''720h''))'
                  zookeeper:
                    description: ZooKeeper 3.5 or newer. Class Safe. Needs lease.ttl of 1s or more.
                    properties:
                      chroot:
                        default: /pawl
                        description: Path below which Pawl's nodes lie; made on first use. Starts with /, does not end with it, not below /zookeeper. 2 to 200 characters. Default /pawl.
                        maxLength: 200
                        minLength: 2
                        pattern: ^(/[A-Za-z0-9._-]+)+$
                        type: string
                      credentialsSecretRef:
                        description: 'Secret whose keys username and password are used to log in (digest). Absent: none. Re-read when it changes.'
                        properties:
                          name:
                            description: 'Name of the Secret, in the policy''s own namespace. 1 to 253 characters. Without a cluster the name is not used: the sidecar reads the files in its directory of secrets.'
                            maxLength: 253
                            minLength: 1
                            pattern: ^[a-z0-9]([a-z0-9.-]*[a-z0-9])?$
                            type: string
                        required:
                        - name
                        type: object
                      servers:
                        description: Servers of one ensemble, host:port each (usually port 2181). 1 to 9, all different, up to 512 characters each.
                        items:
                          maxLength: 512
                          minLength: 1
                          type: string
                        maxItems: 9
                        minItems: 1
                        type: array
                        x-kubernetes-list-type: set
                      tls:
                        description: 'TLS to the servers; their addresses then have the secureClientPort. Empty: it verifies against the default authorities. Absent: plain text.'
                        properties:
                          caSecretRef:
                            description: 'Secret whose key ca.crt contains the trusted authorities (PEM, one or more certificates). Absent: the default authorities, which are the system''s, or else those of the public web. Reloaded when it changes.'
                            properties:
                              name:
                                description: 'Name of the Secret, in the policy''s own namespace. 1 to 253 characters. Without a cluster the name is not used: the sidecar reads the files in its directory of secrets.'
                                maxLength: 253
                                minLength: 1
                                pattern: ^[a-z0-9]([a-z0-9.-]*[a-z0-9])?$
                                type: string
                            required:
                            - name
                            type: object
                          clientCertSecretRef:
                            description: 'Secret whose keys tls.crt and tls.key contain the client certificate and its key (PEM). Absent: no client certificate. Reloaded when it changes.'
                            properties:
                              name:
                                description: 'Name of the Secret, in the policy''s own namespace. 1 to 253 characters. Without a cluster the name is not used: the sidecar reads the files in its directory of secrets.'
                                maxLength: 253
                                minLength: 1
                                pattern: ^[a-z0-9]([a-z0-9.-]*[a-z0-9])?$
                                type: string
                            required:
                            - name
                            type: object
                          serverName:
                            description: 'Name that the server''s certificate must be valid for. Absent: the host of the address. 1 to 253 characters.'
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
                      message: must be host:port each
                      reason: FieldValueInvalid
                      rule: self.servers.all(x, x.matches('^(((25[0-5]|2[0-4][0-9]|1[0-9][0-9]|[1-9]?[0-9])[.]){3}(25[0-5]|2[0-4][0-9]|1[0-9][0-9]|[1-9]?[0-9])|([A-Za-z0-9_]([A-Za-z0-9_-]*[A-Za-z0-9_])?[.])*[A-Za-z]([A-Za-z0-9_-]*[A-Za-z0-9])?|\\[[0-9A-Fa-f:]{2,39}\\]):([1-9][0-9]{0,3}|[1-5][0-9]{4}|6[0-4][0-9]{3}|65[0-4][0-9]{2}|655[0-2][0-9]|6553[0-5])$'))
                    - fieldPath: .servers
                      message: 'must not contain a password: put it into the Secret named by credentialsSecretRef'
                      reason: FieldValueForbidden
                      rule: self.servers.all(x, !x.matches('^[a-z]+://[^/@]*:[^/@]*@'))
                    - fieldPath: .servers
                      message: must not be a link-local address or a metadata service
                      reason: FieldValueForbidden
                      rule: self.servers.all(x, !x.matches('(?i)^([a-z]+://([^/@]*@)?([^/@]*,)?)?(169[.]254[.]|100[.]100[.]100[.]200([,:/]|$)|metadata[.]goog|instance-data[.]ec2[.]internal|\\[fe[89ab][0-9a-f]:|\\[fd00:ec2:|\\[64:ff9b:|\\[[0:]*:ffff:|\\[[0:]*:a9fe:)'))
                    - fieldPath: .chroot
                      message: must not have a segment . or .. and not lie below /zookeeper, which ZooKeeper keeps for itself
                      reason: FieldValueInvalid
                      rule: '!self.chroot.matches(''(/[.][.]?(/|$)|^/zookeeper(/|$))'')'
                type: object
                x-kubernetes-validations:
                - message: must have exactly one of redis, redlock, postgres, etcd, zookeeper, kubernetes, bucket, memory
                  reason: FieldValueInvalid
                  rule: '(has(self.redis) ? 1 : 0) + (has(self.redlock) ? 1 : 0) + (has(self.postgres) ? 1 : 0) + (has(self.etcd) ? 1 : 0) + (has(self.zookeeper) ? 1 : 0) + (has(self.kubernetes) ? 1 : 0) + (has(self.bucket) ? 1 : 0) + (has(self.memory) ? 1 : 0) == 1'
              keys:
                default:
                  allow:
                  - '**'
                  maxHeld: 10000
                  maxMarks: 10000
                  maxWaiters: 10000
                  prefix: ''
                description: Which keys may be locked, and how many at a time.
                properties:
                  allow:
                    default:
                    - '**'
                    description: 'Keys that may be locked; any other key is refused. Slashes separate segments. A * matches any characters within one segment, ** as the last segment matches one or more whole segments: account/* matches account/42, account/** also account/42/card. 1 to 64 patterns of 1 to 253 characters. Default: the one pattern **, every key.'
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
                    description: Maximum number of keys that one sidecar holds at a time with this policy; above it an acquire is refused with 429. 1 to 100000. Default 10000.
                    format: int64
                    maximum: 100000
                    minimum: 1
                    type: integer
                  maxMarks:
                    default: 10000
                    description: Maximum number of marks of finished runs that one sidecar has written and that still count; above it once is refused with 429. 1 to 100000. Default 10000.
                    format: int64
                    maximum: 100000
                    minimum: 1
                    type: integer
                  maxWaiters:
                    default: 10000
                    description: Maximum number of callers that wait in one sidecar at a time with this policy; above it an acquire is refused with 429. 1 to 100000. Default 10000.
                    format: int64
                    maximum: 100000
                    minimum: 1
                    type: integer
                  prefix:
                    default: ''
                    description: 'Prefix of each key''s name at the backend. Default empty: the policy''s namespace and name, so that the keys of two policies are always separate. Policies with the same prefix share their keys and exclude each other. Up to 63 characters of letters, digits and ._:/@-, the first a letter, a digit or /.'
                    maxLength: 63
                    pattern: ^([A-Za-z0-9/][A-Za-z0-9._:/@-]*)?$
                    type: string
                type: object
                x-kubernetes-validations:
                - fieldPath: .allow
                  message: 'must be key patterns: text without control characters and without / at its start or end, with ** only as the last segment'
                  reason: FieldValueInvalid
                  rule: self.allow.all(x, x.matches('^([*][*]|([*]|[*]?[^*/[:cntrl:]]([*]?[^*/[:cntrl:]])*[*]?)(/+([*]|[*]?[^*/[:cntrl:]]([*]?[^*/[:cntrl:]])*[*]?))*(/+[*][*])?)$'))
                - fieldPath: .allow
                  message: must not have a segment . or .., which no key has
                  reason: FieldValueInvalid
                  rule: self.allow.all(x, !x.matches('(^|/)[.][.]?(/|$)'))
              lease:
                default:
                  lockDelay: 0s
                  maxTtl: 5m
                  renew: Auto
                  retain: 1s
                  ttl: 10s
                description: How long leases live and how they are renewed.
                properties:
                  idle:
                    description: 'A lease that the sidecar renews is no longer renewed when no call has named it for this long, because the application has probably died or hangs. Does not apply while an event stream of the lease is open, or the process that it is bound to runs. 1s to 24h, at most maxHold. Absent: 10m for a lease without maxHold, else no limit.'
                    maxLength: 28
                    minLength: 2
                    pattern: ^([0-9]{1,5}(h|m|s|ms)){1,4}$
                    type: string
                  lockDelay:
                    default: 0s
                    description: 'Pause before a key is granted again after its holder was lost (not after a release), so that writes of the lost holder that are still in flight can arrive first. 0s to 10m. Default 0s: none.'
                    maxLength: 28
                    minLength: 2
                    pattern: ^([0-9]{1,5}(h|m|s|ms)){1,4}$
                    type: string
                  maxHold:
                    description: 'Maximum lifetime of a lease, including renewals; then it ends even if it is in use or an event stream holds it. ttl to 24h. Absent: no limit.'
                    maxLength: 28
                    minLength: 2
                    pattern: ^([0-9]{1,5}(h|m|s|ms)){1,4}$
                    type: string
                  maxTtl:
                    default: 5m
                    description: Longest time to live that a caller may ask for. ttl to 1h. Default 5m.
                    maxLength: 28
                    minLength: 2
                    pattern: ^([0-9]{1,5}(h|m|s|ms)){1,4}$
                    type: string
                  minHold:
                    description: 'Time after the grant of an exclusive lease for which its key stays closed, even after a release. It raises a shorter ttl. At most maxTtl. Absent: none.'
                    maxLength: 28
                    minLength: 2
                    pattern: ^([0-9]{1,5}(h|m|s|ms)){1,4}$
                    type: string
                  renew:
                    default: Auto
                    description: 'Default for the renewal of a lease: Auto (the sidecar, every third of the ttl, until release, maxHold or idle) or Manual (the application). Default Auto.'
                    enum:
                    - Auto
                    - Manual
                    type: string
                  retain:
                    default: 1s
                    description: How long a sidecar keeps an idle key at the backend after its last lease has ended, so that the next lease of the key needs no round trip. It does so only for a key that it acquired again within this time, and only while no other sidecar wants the key. 0s to 1m. Default 1s.
                    maxLength: 28
                    minLength: 2
                    pattern: ^([0-9]{1,5}(h|m|s|ms)){1,4}$
                    type: string
                  ttl:
                    default: 10s
                    description: 'Time to live of a lease when the caller does not say: after a crash of the holder the key is free again this long after the last renewal. 100ms to 1h, at most maxTtl. Some backends have a higher minimum: etcd and zookeeper 1s, kubernetes and bucket 5s. Default 10s.'
                    maxLength: 28
                    minLength: 2
                    pattern: ^([0-9]{1,5}(h|m|s|ms)){1,4}$
                    type: string
                type: object
                x-kubernetes-validations:
                - fieldPath: .ttl
                  message: must be between 100ms and 1h
                  reason: FieldValueInvalid
                  rule: '!has(self.ttl) || (duration(self.ttl) >= duration(''100ms'') && duration(self.ttl) <= duration(''1h''))'
                - fieldPath: .maxTtl
                  message: must be between 100ms and 1h
                  reason: FieldValueInvalid
                  rule: '!has(self.maxTtl) || (duration(self.maxTtl) >= duration(''100ms'') && duration(self.maxTtl) <= duration(''1h''))'
                - fieldPath: .maxHold
                  message: must be between 100ms and 24h
                  reason: FieldValueInvalid
                  rule: '!has(self.maxHold) || (duration(self.maxHold) >= duration(''100ms'') && duration(self.maxHold) <= duration(''24h''))'
                - fieldPath: .lockDelay
                  message: must be between 0s and 10m
                  reason: FieldValueInvalid
                  rule: '!has(self.lockDelay) || (duration(self.lockDelay) >= duration(''0s'') && duration(self.lockDelay) <= duration(''10m''))'
                - fieldPath: .retain
                  message: must be between 0s and 1m
                  reason: FieldValueInvalid
                  rule: '!has(self.retain) || (duration(self.retain) >= duration(''0s'') && duration(self.retain) <= duration(''1m''))'
                - fieldPath: .idle
                  message: must be between 1s and 24h
                  reason: FieldValueInvalid
                  rule: '!has(self.idle) || (duration(self.idle) >= duration(''1s'') && duration(self.idle) <= duration(''24h''))'
                - fieldPath: .ttl
                  message: must not be longer than lease.maxTtl
                  reason: FieldValueInvalid
                  rule: duration(self.ttl) <= duration(self.maxTtl)
                - fieldPath: .maxHold
                  message: must not be shorter than lease.ttl
                  reason: FieldValueInvalid
                  rule: '!has(self.maxHold) || duration(self.maxHold) >= duration(self.ttl)'
                - fieldPath: .minHold
                  message: must not be longer than lease.maxTtl
                  reason: FieldValueInvalid
                  rule: '!has(self.minHold) || duration(self.minHold) <= duration(self.maxTtl)'
                - fieldPath: .idle
                  message: must not be longer than lease.maxHold, which ends the lease first
                  reason: FieldValueInvalid
                  rule: '!has(self.idle) || !has(self.maxHold) || duration(self.idle) <= duration(self.maxHold)'
              purpose:
                default: Efficiency
                description: 'The cost of a second holder of a lock: Efficiency (work is done twice) or Correctness (data is damaged). Correctness needs a backend of class Safe: postgres, etcd, zookeeper, kubernetes or bucket. Default Efficiency.'
                enum:
                - Efficiency
                - Correctness
                type: string
              sidecar:
                default:
                  auth: None
                description: Settings of the sidecar beside the application.
                properties:
                  auth:
                    default: None
                    description: 'Which callers may use the lock API: None (every process of the pod) or Token (callers with the pod''s bearer token, which is mounted in memory into the application''s containers). Only calls for this policy need it. Default None.'
                    enum:
                    - None
                    - Token
                    type: string
                  resources:
                    description: 'Resources of the sidecar''s container. Absent: the operator''s default. A pod that is bound to several policies gets the largest value of each amount; the pod''s own annotation takes precedence.'
                    properties:
                      limits:
                        description: Amounts that the container may not exceed. Renewals need processor time, so a low limit on cpu can cause lost leases.
                        properties:
                          cpu:
                            description: Processor time, as a Kubernetes quantity such as 10m or 0.5.
                            maxLength: 24
                            maximum: 999999999999
                            minimum: 0
                            nullable: false
                            pattern: ^[0-9]{1,12}([.][0-9]{1,3})?(m|k|M|G|Ki|Mi|Gi)?$
                            x-kubernetes-int-or-string: true
                          ephemeral-storage:
                            description: Space on the node's disk, as a Kubernetes quantity such as 64Mi. The sidecar writes only its log there. A pod that exceeds its limit is evicted.
                            maxLength: 24
                            maximum: 999999999999
                            minimum: 0
                            nullable: false
                            pattern: ^[0-9]{1,12}([.][0-9]{1,3})?(m|k|M|G|Ki|Mi|Gi)?$
                            x-kubernetes-int-or-string: true
                          memory:
                            description: Memory, as a Kubernetes quantity such as 32Mi.
                            maxLength: 24
                            maximum: 999999999999
                            minimum: 0
                            nullable: false
                            pattern: ^[0-9]{1,12}([.][0-9]{1,3})?(m|k|M|G|Ki|Mi|Gi)?$
                            x-kubernetes-int-or-string: true
                        type: object
                      requests:
                        description: Amounts that the scheduler reserves.
                        properties:
                          cpu:
                            description: Processor time, as a Kubernetes quantity such as 10m or 0.5.
                            maxLength: 24
                            maximum: 999999999999
                            minimum: 0
                            nullable: false
                            pattern: ^[0-9]{1,12}([.][0-9]{1,3})?(m|k|M|G|Ki|Mi|Gi)?$
                            x-kubernetes-int-or-string: true
                          ephemeral-storage:
                            description: Space on the node's disk, as a Kubernetes quantity such as 64Mi. The sidecar writes only its log there. A pod that exceeds its limit is evicted.
                            maxLength: 24
                            maximum: 999999999999
                            minimum: 0
                            nullable: false
                            pattern: ^[0-9]{1,12}([.][0-9]{1,3})?(m|k|M|G|Ki|Mi|Gi)?$
                            x-kubernetes-int-or-string: true
                          memory:
                            description: Memory, as a Kubernetes quantity such as 32Mi.
                            maxLength: 24
                            maximum: 999999999999
                            minimum: 0
                            nullable: false
                            pattern: ^[0-9]{1,12}([.][0-9]{1,3})?(m|k|M|G|Ki|Mi|Gi)?$
                            x-kubernetes-int-or-string: true
                        type: object
                    type: object
                    x-kubernetes-validations:
                    - fieldPath: .requests.cpu
                      message: must not be more than limits.cpu
                      reason: FieldValueInvalid
                      rule: '!has(self.requests) || !has(self.limits) || !has(self.requests.cpu) || !has(self.limits.cpu) || quantity(string(self.requests.cpu)).compareTo(quantity(string(self.limits.cpu))) <= 0'
                    - fieldPath: .requests.memory
                      message: must not be more than limits.memory
                      reason: FieldValueInvalid
                      rule: '!has(self.requests) || !has(self.limits) || !has(self.requests.memory) || !has(self.limits.memory) || quantity(string(self.requests.memory)).compareTo(quantity(string(self.limits.memory))) <= 0'
                    - fieldPath: .requests
                      message: ephemeral-storage must not be more than limits.ephemeral-storage
                      reason: FieldValueInvalid
                      rule: '!has(self.requests) || !has(self.limits) || !has(self.requests.ephemeral__dash__storage) || !has(self.limits.ephemeral__dash__storage) || quantity(string(self.requests.ephemeral__dash__storage)).compareTo(quantity(string(self.limits.ephemeral__dash__storage))) <= 0'
                type: object
            required:
            - backend
            type: object
            x-kubernetes-validations:
            - fieldPath: .purpose
              message: 'Correctness needs a backend of class Safe (postgres, etcd, zookeeper, kubernetes, bucket): redis and redlock are BestEffort; use Efficiency and fencing at the resource'
              reason: FieldValueForbidden
              rule: self.purpose != 'Correctness' || !(has(self.backend.redis) || has(self.backend.redlock))
            - fieldPath: .purpose
              message: 'Correctness needs a backend of class Safe (postgres, etcd, zookeeper, kubernetes, bucket): memory excludes only callers of the same sidecar'
              reason: FieldValueForbidden
              rule: self.purpose != 'Correctness' || !has(self.backend.memory)
            - fieldPath: .acquire.order
              message: 'redlock has no queue across its nodes: set acquire.order to Any'
              reason: FieldValueForbidden
              rule: '!has(self.backend.redlock) || self.acquire.order != ''Fifo'''
            - fieldPath: .acquire.retry.jitter
              message: 'redlock needs Full: callers that split the vote must not retry together'
              reason: FieldValueForbidden
              rule: '!has(self.backend.redlock) || self.acquire.retry.jitter == ''Full'''
            - fieldPath: .backend.redlock.nodeTimeout
              message: must be at most a fifth of lease.ttl
              reason: FieldValueInvalid
              rule: '!has(self.backend.redlock) || !has(self.backend.redlock.nodeTimeout) || duration(self.backend.redlock.nodeTimeout) + duration(self.backend.redlock.nodeTimeout) + duration(self.backend.redlock.nodeTimeout) + duration(self.backend.redlock.nodeTimeout) + duration(self.backend.redlock.nodeTimeout) <= duration(self.lease.ttl)'
            - fieldPath: .lease.ttl
              message: 'must be at least 1s with etcd: each renewal waits for a majority''s disks'
              reason: FieldValueInvalid
              rule: '!has(self.backend.etcd) || duration(self.lease.ttl) >= duration(''1s'')'
            - fieldPath: .lease.ttl
              message: 'must be at least 1s with zookeeper: each renewal waits for a majority''s disks'
              reason: FieldValueInvalid
              rule: '!has(self.backend.zookeeper) || duration(self.lease.ttl) >= duration(''1s'')'
            - fieldPath: .lease.ttl
              message: 'must be at least 5s with kubernetes: each renewal is a write to the API server'
              reason: FieldValueInvalid
              rule: '!has(self.backend.kubernetes) || duration(self.lease.ttl) >= duration(''5s'')'
            - fieldPath: .lease.ttl
              message: 'must be at least 5s with bucket: a write can take a second'
              reason: FieldValueInvalid
              rule: '!has(self.backend.bucket) || duration(self.lease.ttl) >= duration(''5s'')'
            - fieldPath: .backend
              message: 'must stay with the same server and schema with purpose Correctness, since sidecars read a change at different times and one key would have two holders: delete the policy and create it anew, then the operator waits until the leases of the old one have ended'
              reason: FieldValueForbidden
              rule: '(self.purpose != ''Correctness'' && oldSelf.purpose != ''Correctness'') || ((has(self.backend.postgres) && has(oldSelf.backend.postgres) && self.backend.postgres.url.find(''/[A-Za-z0-9_-]+([?].*)?$'') == oldSelf.backend.postgres.url.find(''/[A-Za-z0-9_-]+([?].*)?$'') && self.backend.postgres.url.find(''[^/@]*/[A-Za-z0-9_-]+([?].*)?$'').split(''/'')[0].split('','').exists(x, x in oldSelf.backend.postgres.url.find(''[^/@]*/[A-Za-z0-9_-]+([?].*)?$'').split(''/'')[0].split('','')) && self.backend.postgres.schema == oldSelf.backend.postgres.schema) || (has(self.backend.etcd) && has(oldSelf.backend.etcd) && self.backend.etcd.endpoints.exists(x, oldSelf.backend.etcd.endpoints.exists(y, x.find(''[^/]+$'') == y.find(''[^/]+$'')))) || (has(self.backend.zookeeper) && has(oldSelf.backend.zookeeper) && self.backend.zookeeper.chroot == oldSelf.backend.zookeeper.chroot && self.backend.zookeeper.servers.exists(x, x in oldSelf.backend.zookeeper.servers)) || (has(self.backend.kubernetes) && has(oldSelf.backend.kubernetes)) || (has(self.backend.bucket) && has(oldSelf.backend.bucket) && (has(self.backend.bucket.url) ? self.backend.bucket.url : '''') == (has(oldSelf.backend.bucket.url) ? oldSelf.backend.bucket.url : '''') && (has(self.backend.bucket.endpoint) ? self.backend.bucket.endpoint : '''') == (has(oldSelf.backend.bucket.endpoint) ? oldSelf.backend.bucket.endpoint : '''')))'
            - fieldPath: .keys.prefix
              message: 'must stay as it is with purpose Correctness, since sidecars read a change at different times and one key would have two holders: delete the policy and create it anew, then the operator waits until the leases of the old one have ended'
              reason: FieldValueForbidden
              rule: (self.purpose != 'Correctness' && oldSelf.purpose != 'Correctness') || (self.keys.prefix == oldSelf.keys.prefix)
          status:
            description: The operator's observations.
            nullable: true
            properties:
              backend:
                description: 'The configured backend: redis, redlock, postgres, etcd, zookeeper, kubernetes, bucket or memory. Shown in the column BACKEND.'
                maxLength: 16
                minLength: 1
                type: string
              conditions:
                description: Accepted, BackendReady, Propagated and Ready, each with a reason and a message.
                items:
                  properties:
                    lastTransitionTime:
                      description: When the condition last changed its status.
                      format: date-time
                      type: string
                    message:
                      description: Details for people; may be empty.
                      maxLength: 32768
                      type: string
                    observedGeneration:
                      description: Generation of the spec that the condition describes.
                      format: int64
                      minimum: 0
                      type: integer
                    reason:
                      description: The reason, as one word for programs.
                      maxLength: 1024
                      minLength: 1
                      pattern: ^[A-Za-z]([A-Za-z0-9_,:]*[A-Za-z0-9_])?$
                      type: string
                    status:
                      description: True, False or Unknown.
                      enum:
                      - 'True'
                      - 'False'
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
                description: The pods that are bound to the policy.
                properties:
                  bound:
                    default: 0
                    description: Pods that name the policy. Shown in the column PODS.
                    format: int64
                    maximum: 1000000
                    minimum: 0
                    type: integer
                  current:
                    default: 0
                    description: Bound pods whose sidecar uses the newest generation.
                    format: int64
                    maximum: 1000000
                    minimum: 0
                    type: integer
                  ready:
                    default: 0
                    description: Bound pods whose sidecar can lock with the backend.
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
        - message: metadata.name must be 1 to 63 lower-case letters, digits and -, starting and ending with a letter or digit
          rule: self.metadata.name.matches('^[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?$')
    served: true
    storage: true
    subresources:
      status: {}
