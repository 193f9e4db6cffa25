openapi: 3.1.1
info:
  title: Pawl sidecar
  version: 0.2.0
  summary: Distributed locks for the application beside it.
  description: |
    The lock API of `pawl-sidecar`. It listens on `http://127.0.0.1:4600`, `http://[::1]:4600`, and on a Unix socket if
    asked. `docs/api.md` shows each call by `curl`, `docs/errors.md` explains each code.

    Times in requests are Gateway-API duration strings (`250ms`, `10s`, `1h30m`); in responses they are whole milliseconds
    or RFC 3339 instants.
  license:
    name: Apache-2.0
    identifier: Apache-2.0
servers:
  - url: http://127.0.0.1:4600
tags:
  - name: locks
    description: Take a lock, and see who has it.
  - name: leases
    description: What was granted.
security:
  - {}
  - podToken: []

paths:
  /v1/locks/{policy}/{key}:
    parameters:
      - $ref: "#/components/parameters/policy"
      - $ref: "#/components/parameters/key"
    post:
      operationId: acquire
      tags: [locks]
      summary: Acquire a key
      description: |
        Queues for `wait` at most. A caller that disconnects while it waits gives up its place; so does one that closes
        its sending half.

        With `Accept: text/event-stream` the lease lives as long as the connection: events `queued`, `granted`,
        `renewed`, `uncertain`, `lost`, `failing` (a problem) while a waiter's backend calls fail, and `failed` (a problem)
        when the wait is over after an earlier event. If the header `Pawl-Client-Port` differs from the port that the
        sidecar sees, the connection is forwarded, and the key outlasts it until the last `validUntil`.
      parameters:
        - $ref: "#/components/parameters/idempotencyKey"
      requestBody:
        required: false
        content:
          application/json:
            schema:
              $ref: "#/components/schemas/Attempt"
            examples:
              wait:
                value: { ttl: 2s, wait: 20ms, owner: orders-7 }
      responses:
        "200":
          description: Granted.
          content:
            application/json:
              schema:
                $ref: "#/components/schemas/Grant"
            text/event-stream:
              schema:
                $ref: "#/components/schemas/EventStream"
          links:
            look:
              operationId: lease
              parameters: { leaseId: "$response.body#/leaseId" }
            renew:
              operationId: renew
              parameters: { leaseId: "$response.body#/leaseId" }
            release:
              operationId: release
              parameters: { leaseId: "$response.body#/leaseId" }
        "400": { $ref: "#/components/responses/BadRequest" }
        "401": { $ref: "#/components/responses/Unauthorized" }
        "403": { $ref: "#/components/responses/Forbidden" }
        "404": { $ref: "#/components/responses/NoPolicy" }
        "410": { $ref: "#/components/responses/Gone" }
        "415": { $ref: "#/components/responses/MediaType" }
        "422": { $ref: "#/components/responses/Unprocessable" }
        "423": { $ref: "#/components/responses/Locked" }
        "429": { $ref: "#/components/responses/TooMany" }
        "503": { $ref: "#/components/responses/Unavailable" }
        "4XX": { $ref: "#/components/responses/Refused" }
        "5XX": { $ref: "#/components/responses/Refused" }
    get:
      operationId: inspect
      tags: [locks]
      summary: Who holds a key
      responses:
        "200":
          description: The key's holders and waiters.
          content:
            application/json:
              schema:
                $ref: "#/components/schemas/KeyState"
        "400": { $ref: "#/components/responses/BadRequest" }
        "401": { $ref: "#/components/responses/Unauthorized" }
        "403": { $ref: "#/components/responses/Forbidden" }
        "404": { $ref: "#/components/responses/NoPolicy" }
        "429": { $ref: "#/components/responses/TooMany" }
        "503": { $ref: "#/components/responses/Unavailable" }
        "4XX": { $ref: "#/components/responses/Refused" }
        "5XX": { $ref: "#/components/responses/Refused" }

  /v1/locks:
    get:
      operationId: listAll
      tags: [locks]
      summary: The leases and waiters of all policies
      description: A policy that requires the pod's token is listed only with that token.
      parameters:
        - $ref: "#/components/parameters/onlyKey"
      responses:
        "200":
          description: One overview for each policy, sorted by name.
          content:
            application/json:
              schema:
                $ref: "#/components/schemas/OverviewOfAll"
        "400": { $ref: "#/components/responses/BadRequest" }
        "401": { $ref: "#/components/responses/Unauthorized" }
        "404": { $ref: "#/components/responses/NoPolicy" }
        "429": { $ref: "#/components/responses/TooMany" }
        "4XX": { $ref: "#/components/responses/Refused" }
        "5XX": { $ref: "#/components/responses/Refused" }

  /v1/locks/{policy}:
    parameters:
      - $ref: "#/components/parameters/policy"
    post:
      operationId: acquireSeveral
      tags: [locks]
      summary: Acquire several keys, all or nothing
      description: |
        The keys are taken in the order of their bytes, so that two callers cannot wait for each other. One `wait` for
        all of them. With `Accept: text/event-stream` as for one key.
      parameters:
        - $ref: "#/components/parameters/idempotencyKey"
      requestBody:
        required: true
        content:
          application/json:
            schema:
              $ref: "#/components/schemas/AcquireSeveralRequest"
            examples:
              two:
                value: { keys: [account/1, account/2], wait: 20ms }
      responses:
        "200":
          description: Granted, all of them under one lease.
          content:
            application/json:
              schema:
                $ref: "#/components/schemas/GrantOfSeveral"
            text/event-stream:
              schema:
                $ref: "#/components/schemas/EventStream"
          links:
            look:
              operationId: lease
              parameters: { leaseId: "$response.body#/leaseId" }
            release:
              operationId: release
              parameters: { leaseId: "$response.body#/leaseId" }
        "400": { $ref: "#/components/responses/BadRequest" }
        "401": { $ref: "#/components/responses/Unauthorized" }
        "403": { $ref: "#/components/responses/Forbidden" }
        "404": { $ref: "#/components/responses/NoPolicy" }
        "410": { $ref: "#/components/responses/Gone" }
        "415": { $ref: "#/components/responses/MediaType" }
        "422": { $ref: "#/components/responses/Unprocessable" }
        "423": { $ref: "#/components/responses/Locked" }
        "429": { $ref: "#/components/responses/TooMany" }
        "503": { $ref: "#/components/responses/Unavailable" }
        "4XX": { $ref: "#/components/responses/Refused" }
        "5XX": { $ref: "#/components/responses/Refused" }
    get:
      operationId: list
      tags: [locks]
      summary: The leases, holds and waiters of this sidecar
      parameters:
        - $ref: "#/components/parameters/onlyKey"
      responses:
        "200":
          description: At most 1000 entries a list; the counts are of all.
          content:
            application/json:
              schema:
                $ref: "#/components/schemas/Overview"
        "400": { $ref: "#/components/responses/BadRequest" }
        "401": { $ref: "#/components/responses/Unauthorized" }
        "404": { $ref: "#/components/responses/NoPolicy" }
        "429": { $ref: "#/components/responses/TooMany" }
        "4XX": { $ref: "#/components/responses/Refused" }
        "5XX": { $ref: "#/components/responses/Refused" }

  /v1/once/{policy}/{key}:
    parameters:
      - $ref: "#/components/parameters/policy"
      - $ref: "#/components/parameters/key"
    get:
      operationId: inspectRun
      tags: [locks]
      summary: Whether a run is done
      description: Only reads the key's mark. It takes no lock, and a run that is in progress is not done.
      parameters:
        - name: occurrence
          in: query
          description: The name of the run. Leave it out if the key itself names the run.
          schema: { type: string, minLength: 1, maxLength: 128, pattern: "^[^\\x00-\\x1f\\x7f]*$" }
      responses:
        "200":
          description: The state of the run, also if the key has no mark.
          content:
            application/json:
              schema: { $ref: "#/components/schemas/RunState" }
        "400": { $ref: "#/components/responses/BadRequest" }
        "401": { $ref: "#/components/responses/Unauthorized" }
        "403": { $ref: "#/components/responses/Forbidden" }
        "404": { $ref: "#/components/responses/NoPolicy" }
        "429": { $ref: "#/components/responses/TooMany" }
        "503": { $ref: "#/components/responses/Unavailable" }
        "4XX": { $ref: "#/components/responses/Refused" }
        "5XX": { $ref: "#/components/responses/Refused" }
    post:
      operationId: once
      tags: [locks]
      summary: Acquire the key of a job, unless this occurrence is done
      description: |
        As an acquire, also as a stream. Release the lease with `done=true` when the run has succeeded. Later callers with
        the same occurrence, and those that wait, then get 409 for the time `keep`. The key's mark remembers the last 256
        occurrences that succeeded. They have no order, so any other one runs. If all 256 ran within 15 minutes and had no
        `keep`, another run without `keep` gets 422 `too_many_occurrences`, until the oldest is a day old.
      parameters:
        - $ref: "#/components/parameters/idempotencyKey"
      requestBody:
        required: true
        content:
          application/json:
            schema:
              $ref: "#/components/schemas/OnceRequest"
            examples:
              daily:
                value: { occurrence: "2027-01-31" }
      responses:
        "200":
          description: The run is yours.
          content:
            application/json:
              schema:
                $ref: "#/components/schemas/Grant"
            text/event-stream:
              schema:
                $ref: "#/components/schemas/EventStream"
          links:
            look:
              operationId: lease
              parameters: { leaseId: "$response.body#/leaseId" }
            renew:
              operationId: renew
              parameters: { leaseId: "$response.body#/leaseId" }
            release:
              operationId: release
              parameters: { leaseId: "$response.body#/leaseId" }
        "400": { $ref: "#/components/responses/BadRequest" }
        "401": { $ref: "#/components/responses/Unauthorized" }
        "403": { $ref: "#/components/responses/Forbidden" }
        "404": { $ref: "#/components/responses/NoPolicy" }
        "409": { $ref: "#/components/responses/Done" }
        "410": { $ref: "#/components/responses/Gone" }
        "415": { $ref: "#/components/responses/MediaType" }
        "422": { $ref: "#/components/responses/Unprocessable" }
        "423": { $ref: "#/components/responses/Locked" }
        "429": { $ref: "#/components/responses/TooMany" }
        "503": { $ref: "#/components/responses/Unavailable" }
        "4XX": { $ref: "#/components/responses/Refused" }
        "5XX": { $ref: "#/components/responses/Refused" }
    delete:
      operationId: forget
      tags: [locks]
      summary: Remove the mark of a key, or one of its occurrences
      description: Takes the key's lock for a moment. Afterwards those occurrences can run again. After 503, repeat the call.
      parameters:
        - name: occurrence
          in: query
          description: The only run to forget. By default, all are forgotten.
          # With an `allOf` of `Occurrence`, a generated Java client does not compile.
          schema: { type: string, minLength: 1, maxLength: 128, pattern: "^[^\\x00-\\x1f\\x7f]*$" }
        - name: wait
          in: query
          description: How long to queue for the key. Default `acquire.wait`, at most `acquire.maxWait`.
          schema: { $ref: "#/components/schemas/Duration" }
      responses:
        "200":
          description: Those occurrences are no longer done, or never were.
          content:
            application/json:
              schema: { $ref: "#/components/schemas/ForgottenMark" }
        "400": { $ref: "#/components/responses/BadRequest" }
        "401": { $ref: "#/components/responses/Unauthorized" }
        "403": { $ref: "#/components/responses/Forbidden" }
        "404": { $ref: "#/components/responses/NoPolicy" }
        "422": { $ref: "#/components/responses/Unprocessable" }
        "423": { $ref: "#/components/responses/Locked" }
        "429": { $ref: "#/components/responses/TooMany" }
        "503": { $ref: "#/components/responses/Unavailable" }
        "4XX": { $ref: "#/components/responses/Refused" }
        "5XX": { $ref: "#/components/responses/Refused" }

  /v1/leases/{leaseId}:
    parameters:
      - $ref: "#/components/parameters/leaseId"
    get:
      operationId: lease
      tags: [leases]
      summary: Whether a lease is held, and how long
      description: Computed against the lease's deadline as it is answered. A sign of life for leases with an idle limit.
      responses:
        "200":
          description: It is held.
          content:
            application/json:
              schema:
                $ref: "#/components/schemas/Lease"
        "400": { $ref: "#/components/responses/BadRequest" }
        "401": { $ref: "#/components/responses/Unauthorized" }
        "404": { $ref: "#/components/responses/NoLease" }
        "410": { $ref: "#/components/responses/Gone" }
        "4XX": { $ref: "#/components/responses/Refused" }
        "5XX": { $ref: "#/components/responses/Refused" }
    delete:
      operationId: release
      tags: [leases]
      summary: Release a lease
      parameters:
        - $ref: "#/components/parameters/idempotencyKey"
        # `done` and `gaveUp` have no `default`, because a generated PHP client would send it as `0`.
        - name: done
          in: query
          description: Mark the run of a lease from `/v1/once` as done. 204 means that the backend has the mark.
          schema:
            type: boolean
        - name: keep
          in: query
          description: Overrides the `keep` of the acquire, within the same limits, and only while the run is among the key's last 256. Only with `done=true`; 400 otherwise.
          schema: { $ref: "#/components/schemas/Duration" }
        - name: gaveUp
          in: query
          description: >-
            The owner has stopped its work because the deadline was near. The lease is released, but counts as lost, and
            the response is 410 with the cause. Not with `done`; 400 otherwise.
          schema:
            type: boolean
      responses:
        "204":
          description: Released.
        "400": { $ref: "#/components/responses/BadRequest" }
        "401": { $ref: "#/components/responses/Unauthorized" }
        "404": { $ref: "#/components/responses/NoLease" }
        "410": { $ref: "#/components/responses/Gone" }
        "422": { $ref: "#/components/responses/Unprocessable" }
        "429": { $ref: "#/components/responses/TooMany" }
        "503": { $ref: "#/components/responses/Unavailable" }
        "4XX": { $ref: "#/components/responses/Refused" }
        "5XX": { $ref: "#/components/responses/Refused" }

  /v1/leases/{leaseId}/renew:
    parameters:
      - $ref: "#/components/parameters/leaseId"
    post:
      operationId: renew
      tags: [leases]
      summary: Extend a lease
      parameters:
        - $ref: "#/components/parameters/idempotencyKey"
      requestBody:
        required: false
        content:
          application/json:
            schema:
              $ref: "#/components/schemas/RenewRequest"
      responses:
        "200":
          description: Extended.
          content:
            application/json:
              schema:
                $ref: "#/components/schemas/Lease"
        "400": { $ref: "#/components/responses/BadRequest" }
        "401": { $ref: "#/components/responses/Unauthorized" }
        "404": { $ref: "#/components/responses/NoLease" }
        "410": { $ref: "#/components/responses/Gone" }
        "415": { $ref: "#/components/responses/MediaType" }
        "422": { $ref: "#/components/responses/Unprocessable" }
        "429": { $ref: "#/components/responses/TooMany" }
        "503": { $ref: "#/components/responses/Unavailable" }
        "4XX": { $ref: "#/components/responses/Refused" }
        "5XX": { $ref: "#/components/responses/Refused" }

  /v1/leases/{leaseId}/events:
    parameters:
      - $ref: "#/components/parameters/leaseId"
    get:
      operationId: events
      tags: [leases]
      summary: The changes of a lease
      description: |
        The first event tells the state at the start: `renewed`, or `uncertain`. Then each change; `lost` or `released`
        is the last. While the stream is open, the idle limit does not apply; closing it releases nothing.
      responses:
        "200":
          description: The stream.
          content:
            text/event-stream:
              schema:
                $ref: "#/components/schemas/EventStream"
        "400": { $ref: "#/components/responses/BadRequest" }
        "401": { $ref: "#/components/responses/Unauthorized" }
        "404": { $ref: "#/components/responses/NoLease" }
        "410": { $ref: "#/components/responses/Gone" }
        "429": { $ref: "#/components/responses/TooMany" }
        "4XX": { $ref: "#/components/responses/Refused" }
        "5XX": { $ref: "#/components/responses/Refused" }

  /v1/keys/{policy}:
    parameters:
      - $ref: "#/components/parameters/policy"
    get:
      operationId: listKeys
      tags: [locks]
      summary: List the held keys of all sidecars, in pages
      description: |
        Reads the backend, and changes nothing. Only keys that the policy allows are listed. A key that is held throughout
        is on at least one page, and may be on several. After 400 for a cursor, start again without one.
      parameters:
        - $ref: "#/components/parameters/prefix"
        - $ref: "#/components/parameters/cursor"
      responses:
        "200":
          description: One page.
          content:
            application/json:
              schema: { $ref: "#/components/schemas/HeldKeys" }
        "400": { $ref: "#/components/responses/BadRequest" }
        "401": { $ref: "#/components/responses/Unauthorized" }
        "404": { $ref: "#/components/responses/NoPolicy" }
        "429": { $ref: "#/components/responses/TooMany" }
        "503": { $ref: "#/components/responses/Unavailable" }
        "4XX": { $ref: "#/components/responses/Refused" }
        "5XX": { $ref: "#/components/responses/Refused" }

  /v1/marks/{policy}:
    parameters:
      - $ref: "#/components/parameters/policy"
    get:
      operationId: listMarks
      tags: [locks]
      summary: List the finished jobs, in pages
      description: As `GET /v1/keys/{policy}`, for the keys whose mark has an occurrence that counts as done.
      parameters:
        - $ref: "#/components/parameters/prefix"
        - $ref: "#/components/parameters/cursor"
      responses:
        "200":
          description: One page.
          content:
            application/json:
              schema: { $ref: "#/components/schemas/MarkedKeys" }
        "400": { $ref: "#/components/responses/BadRequest" }
        "401": { $ref: "#/components/responses/Unauthorized" }
        "404": { $ref: "#/components/responses/NoPolicy" }
        "429": { $ref: "#/components/responses/TooMany" }
        "503": { $ref: "#/components/responses/Unavailable" }
        "4XX": { $ref: "#/components/responses/Refused" }
        "5XX": { $ref: "#/components/responses/Refused" }

  /v1/breaks/{policy}/{key}:
    parameters:
      - $ref: "#/components/parameters/policy"
      - $ref: "#/components/parameters/key"
    post:
      operationId: breakLease
      tags: [leases]
      summary: Break the lease of a hung holder
      description: |
        Can be sent to any sidecar of the policy. If another one has the lease, the call waits up to two ttls for its
        response. The key stays closed until the last expiry that the holder was sent, or until it releases the lease,
        and then for `lease.lockDelay`.
      requestBody:
        required: true
        content:
          application/json:
            schema:
              $ref: "#/components/schemas/BreakRequest"
      responses:
        "202":
          description: The lease has ended.
          content:
            application/json:
              schema:
                $ref: "#/components/schemas/BrokenLease"
        "400": { $ref: "#/components/responses/BadRequest" }
        "401": { $ref: "#/components/responses/Unauthorized" }
        "403": { $ref: "#/components/responses/Forbidden" }
        "404": { $ref: "#/components/responses/NothingToBreak" }
        "409": { $ref: "#/components/responses/OtherLease" }
        "415": { $ref: "#/components/responses/MediaType" }
        "422": { $ref: "#/components/responses/Unprocessable" }
        "504": { $ref: "#/components/responses/HolderNoAnswer" }
        "4XX": { $ref: "#/components/responses/Refused" }
        "5XX": { $ref: "#/components/responses/Refused" }

  /v1/status:
    get:
      operationId: getStatusOfAll
      tags: [locks]
      summary: Whether all policies grant locks
      description: >-
        The sidecar checks the backend, or reuses a check of the last second, and responds within 10 s. The status code is
        200 even if no lock is granted.
      responses:
        "200":
          description: The result of the check.
          content:
            application/json:
              schema:
                $ref: "#/components/schemas/SidecarStatus"
        "400": { $ref: "#/components/responses/BadRequest" }
        "401": { $ref: "#/components/responses/Unauthorized" }
        "404": { $ref: "#/components/responses/NoPolicy" }
        "429": { $ref: "#/components/responses/TooMany" }
        "4XX": { $ref: "#/components/responses/Refused" }
        "5XX": { $ref: "#/components/responses/Refused" }

  /v1/status/{policy}:
    parameters:
      - $ref: "#/components/parameters/policy"
    get:
      operationId: getStatus
      tags: [locks]
      summary: Whether a policy grants locks
      description: >-
        The sidecar checks the backend, or reuses a check of the last second, and responds within 10 s. The status code is
        200 even if no lock is granted.
      responses:
        "200":
          description: The result of the check.
          content:
            application/json:
              schema:
                $ref: "#/components/schemas/SidecarStatus"
        "400": { $ref: "#/components/responses/BadRequest" }
        "401": { $ref: "#/components/responses/Unauthorized" }
        "404": { $ref: "#/components/responses/NoPolicy" }
        "429": { $ref: "#/components/responses/TooMany" }
        "4XX": { $ref: "#/components/responses/Refused" }
        "5XX": { $ref: "#/components/responses/Refused" }

  /v1/version:
    get:
      operationId: getVersion
      tags: [locks]
      summary: The version of the sidecar
      description: It needs no token.
      responses:
        "200":
          description: The version, according to Semantic Versioning.
          content:
            application/json:
              schema:
                $ref: "#/components/schemas/SidecarVersion"
        "400": { $ref: "#/components/responses/BadRequest" }
        "429": { $ref: "#/components/responses/TooMany" }
        "4XX": { $ref: "#/components/responses/Refused" }
        "5XX": { $ref: "#/components/responses/Refused" }

components:
  securitySchemes:
    podToken:
      type: http
      scheme: bearer
      description: The pod's token, for policies with `sidecar.auth` set to `Token` and their leases.

  parameters:
    policy:
      name: policy
      in: path
      required: true
      description: The name of a LockPolicy. `-` stands for the only one.
      schema: { $ref: "#/components/schemas/PolicyName" }
      example: p
    key:
      name: key
      in: path
      required: true
      description: The rest of the path. Slashes may stand as they are or as `%2F`.
      schema: { $ref: "#/components/schemas/Key" }
      example: account/42
    leaseId:
      name: leaseId
      in: path
      required: true
      description: The secret handle of a lease.
      schema: { $ref: "#/components/schemas/LeaseId" }
    onlyKey:
      name: key
      in: query
      required: false
      description: Limits the lists and the counts to this key and its permits. It is encoded as in a path, so a space is `%20`.
      schema: { $ref: "#/components/schemas/Key" }
    prefix:
      name: prefix
      in: query
      description: The text that the keys start with, at most 253 bytes. It is not a pattern.
      schema: { type: string, maxLength: 253 }
    cursor:
      name: cursor
      in: query
      description: The `nextCursor` of the previous page. It is valid only at that sidecar, and for the same list and prefix.
      schema: { type: string }
    idempotencyKey:
      name: Idempotency-Key
      in: header
      required: false
      description: |
        The same key and request again has the same outcome; with another request it is refused. Remembered for ten
        minutes if the first succeeded. Not for event streams.
      schema:
        type: string
        minLength: 1
        maxLength: 128
        pattern: "^[!-~]([ -~]*[!-~])?$"

  schemas:
    PolicyName:
      type: string
      minLength: 1
      maxLength: 253
      pattern: "^(-|[a-z0-9]([a-z0-9.-]*[a-z0-9])?)$"
    # The patterns leave out the control characters U+0080 to U+009F, because Ruby cannot load them.
    Key:
      type: string
      description: |
        At most 253 bytes of UTF-8 without control characters (U+0000 to U+001F, U+007F to U+009F), compared byte by byte. In a
        path, what a URI does not allow is percent-encoded; so is a slash that follows another one, or begins or ends the key.
      minLength: 1
      maxLength: 253
      pattern: "^([^/.\\x00-\\x1f\\x7f][^/\\x00-\\x1f\\x7f]*|[.][^/.\\x00-\\x1f\\x7f][^/\\x00-\\x1f\\x7f]*|[.][.][^/\\x00-\\x1f\\x7f]+)?(/([^/.\\x00-\\x1f\\x7f][^/\\x00-\\x1f\\x7f]*|[.][^/.\\x00-\\x1f\\x7f][^/\\x00-\\x1f\\x7f]*|[.][.][^/\\x00-\\x1f\\x7f]+)?)*$"
    LeaseId:
      type: string
      description: 128 random bits. Whoever has them can renew and release the lease.
      pattern: "^[0-9a-f]{32}$"
    Duration:
      type: string
      description: Numbers with units, which add up. A day is 24 hours. Rounded down to milliseconds.
      pattern: "^([0-9]+([.][0-9]+)?(d|h|m|s|ms))+$"
      examples: [250ms, 1.5s, 10s, 1h30m]
    FencingToken:
      type: integer
      format: int64
      description: Larger for every later grant of the key. Exact in a double.
      minimum: 1
      maximum: 9007199254740991
    Mode:
      type: string
      enum: [exclusive, shared]
    Owner:
      type: string
      description: |
        A display name of at most 128 bytes of UTF-8 without control characters (U+0000 to U+001F, U+007F to U+009F).
        Nothing is decided on it.
      minLength: 1
      maxLength: 128
      pattern: "^[^\\x00-\\x1f\\x7f]+$"
    Host:
      description: The pod or host of a sidecar, which is its `--identity`. Absent if that sidecar is too old to store it.
      type: string
    Occurrence:
      type: string
      description: |
        The name of one run of a job, at most 128 bytes of UTF-8 without control characters (U+0000 to U+001F, U+007F to U+009F).
        It is empty if the request gave none.
      maxLength: 128
      pattern: "^[^\\x00-\\x1f\\x7f]*$"
    Millis:
      type: integer
      format: int64
      minimum: 0

    # A field that has a default may also be `null`, which is the same as leaving it out. These
    # schemas repeat the ones above, because generators turn `anyOf` into code that does not compile.
    OptionalDuration:
      type: [string, "null"]
      pattern: "^([0-9]+([.][0-9]+)?(d|h|m|s|ms))+$"
    OptionalOwner:
      description: A display name of at most 128 bytes of UTF-8 without control characters (U+0000 to U+001F, U+007F to U+009F).
      type: [string, "null"]
      minLength: 1
      maxLength: 128
      pattern: "^[^\\x00-\\x1f\\x7f]+$"
    OptionalRenewer:
      description: Who renews the lease, the sidecar (`auto`) or the caller (`manual`).
      type: [string, "null"]
      enum: [auto, manual, null]
    OptionalWait:
      description: A stream may wait for any time, also `unlimited`.
      type: [string, "null"]
      pattern: "^(([0-9]+([.][0-9]+)?(d|h|m|s|ms))+|unlimited)$"
    OptionalSkipIfHeld:
      description: >-
        Refuse as soon as the reason is `held` or `min_hold`, also while queued, and wait for any
        other reason. The default of `wait` is then two ttls plus `lease.lockDelay`, and at most
        `acquire.maxWait` without a stream.
      type: [boolean, "null"]
    OptionalNotice:
      description: |
        How long the key stays closed after `lost`, at least 100ms and at most until the last expiry that the owner
        received. Releasing the lost lease ends it early. On a stream alone; 422 otherwise.
      type: [string, "null"]
      pattern: "^([0-9]+([.][0-9]+)?(d|h|m|s|ms))+$"
    OptionalMinHold:
      description: |
        How long after the grant the key stays closed, even after a release. Default `lease.minHold`, at most `lease.maxTtl`.
        It raises a shorter ttl. In exclusive mode alone; 422 otherwise.
      type: [string, "null"]
      pattern: "^([0-9]+([.][0-9]+)?(d|h|m|s|ms))+$"
    OptionalEvents:
      description: With `last`, only `lost` or `released` follows the grant, and no comment. On a stream alone; 422 otherwise.
      type: [string, "null"]
      enum: [all, last, null]

    Attempt:
      type: object
      additionalProperties: false
      properties:
        ttl:
          description: Time to live. Default `lease.ttl` of the policy, at least 100ms, at most `lease.maxTtl`.
          $ref: "#/components/schemas/OptionalDuration"
        wait:
          description: How long to queue. Default `acquire.wait`, at most `acquire.maxWait` without a stream; `0s` is a try.
          $ref: "#/components/schemas/OptionalWait"
        skipIfHeld: { $ref: "#/components/schemas/OptionalSkipIfHeld" }
        owner:
          description: Default the sidecar's identity, which is the pod's name.
          $ref: "#/components/schemas/OptionalOwner"
        mode: { type: [string, "null"], enum: [exclusive, shared, null] }
        renew:
          description: Who renews, the sidecar or the caller. Default `lease.renew`.
          $ref: "#/components/schemas/OptionalRenewer"
        maxHold:
          description: The cap on the lease's whole life. Default and most `lease.maxHold`, if the policy has one.
          $ref: "#/components/schemas/OptionalDuration"
        minHold: { $ref: "#/components/schemas/OptionalMinHold" }
        permits:
          description: |
            Asks for one of this many permits, instead of the key itself. The grant has the permit's number and its key.
            In exclusive mode alone; 422 otherwise.
          type: [integer, "null"]
          minimum: 1
          maximum: 64
        notice: { $ref: "#/components/schemas/OptionalNotice" }
        events: { $ref: "#/components/schemas/OptionalEvents" }
    AcquireSeveralRequest:
      type: object
      additionalProperties: false
      required: [keys]
      properties:
        keys:
          type: array
          minItems: 1
          maxItems: 64
          uniqueItems: true
          items: { $ref: "#/components/schemas/Key" }
        ttl: { $ref: "#/components/schemas/OptionalDuration" }
        wait: { $ref: "#/components/schemas/OptionalWait" }
        skipIfHeld: { $ref: "#/components/schemas/OptionalSkipIfHeld" }
        owner: { $ref: "#/components/schemas/OptionalOwner" }
        mode: { type: [string, "null"], enum: [exclusive, shared, null] }
        renew: { $ref: "#/components/schemas/OptionalRenewer" }
        maxHold: { $ref: "#/components/schemas/OptionalDuration" }
        minHold: { $ref: "#/components/schemas/OptionalMinHold" }
        notice: { $ref: "#/components/schemas/OptionalNotice" }
        events: { $ref: "#/components/schemas/OptionalEvents" }
    OnceRequest:
      type: object
      additionalProperties: false
      properties:
        occurrence:
          description: |
            The name of the run, at most 128 bytes of UTF-8 without control characters (U+0000 to U+001F, U+007F to U+009F).
            Leave it out if the key itself names the run.
          type: [string, "null"]
          minLength: 1
          maxLength: 128
          pattern: "^[^\\x00-\\x1f\\x7f]+$"
        keep:
          description: |
            How long a successful run counts as done, if it stays among the key's last 256. At least 1ms. With an occurrence, it
            is at most 400 days, and a century if left out. Without one, it is required and at most 30 days; 422 otherwise.
          $ref: "#/components/schemas/OptionalDuration"
        ttl: { $ref: "#/components/schemas/OptionalDuration" }
        wait: { $ref: "#/components/schemas/OptionalWait" }
        skipIfHeld: { $ref: "#/components/schemas/OptionalSkipIfHeld" }
        owner: { $ref: "#/components/schemas/OptionalOwner" }
        mode: { type: [string, "null"], enum: [exclusive, null] }
        renew: { $ref: "#/components/schemas/OptionalRenewer" }
        maxHold: { $ref: "#/components/schemas/OptionalDuration" }
        minHold: { $ref: "#/components/schemas/OptionalMinHold" }
        notice: { $ref: "#/components/schemas/OptionalNotice" }
        events: { $ref: "#/components/schemas/OptionalEvents" }
    RenewRequest:
      type: object
      additionalProperties: false
      properties:
        ttl:
          description: A new time to live. Default the one before.
          $ref: "#/components/schemas/OptionalDuration"
        maxHold:
          description: >-
            A new limit of the lease's whole life, counted from the grant. At most the policy's `lease.maxHold`. The
            lease does not end before an expiry that was already reported.
          $ref: "#/components/schemas/OptionalDuration"
    BreakRequest:
      type: object
      additionalProperties: false
      required: [fencingToken, reason]
      properties:
        fencingToken: { $ref: "#/components/schemas/FencingToken" }
        reason: { description: "Why, for the sidecar's log and the owner's `lost` event.", type: string, minLength: 1, maxLength: 500 }

    # A later version may add fields to any response. Some generators refuse those unless
    # `additionalProperties` is explicitly true.
    Grant:
      type: object
      additionalProperties: true
      required: [leaseId, policy, key, fencingToken, mode, ttlMs, expiresInMs, validUntil, waitedMs]
      properties:
        leaseId: { $ref: "#/components/schemas/LeaseId" }
        policy: { $ref: "#/components/schemas/PolicyName" }
        key: { $ref: "#/components/schemas/Key" }
        fencingToken: { $ref: "#/components/schemas/FencingToken" }
        permit: { $ref: "#/components/schemas/Permit" }
        mode: { $ref: "#/components/schemas/Mode" }
        ttlMs: { $ref: "#/components/schemas/Millis" }
        expiresInMs:
          description: How long the lease is good, counted from when this was written, if nothing renews it.
          $ref: "#/components/schemas/Millis"
        validUntil: { type: string, format: date-time }
        waitedMs: { $ref: "#/components/schemas/Millis" }
    GrantOfSeveral:
      type: object
      additionalProperties: true
      required: [leaseId, policy, mode, ttlMs, expiresInMs, validUntil, waitedMs, grants]
      properties:
        leaseId: { $ref: "#/components/schemas/LeaseId" }
        policy: { $ref: "#/components/schemas/PolicyName" }
        mode: { $ref: "#/components/schemas/Mode" }
        ttlMs: { $ref: "#/components/schemas/Millis" }
        expiresInMs: { $ref: "#/components/schemas/Millis" }
        validUntil: { type: string, format: date-time }
        waitedMs: { $ref: "#/components/schemas/Millis" }
        grants: { $ref: "#/components/schemas/KeyGrants" }
    Permit:
      description: The number of the permit, if the acquire had `permits`. `key` is then that permit's own key.
      type: integer
      minimum: 0
      maximum: 63
    KeyGrants:
      type: array
      description: One a key, in the order of the keys' bytes.
      minItems: 1
      maxItems: 64
      items:
        type: object
        additionalProperties: true
        required: [key, fencingToken]
        properties:
          key: { $ref: "#/components/schemas/Key" }
          fencingToken: { $ref: "#/components/schemas/FencingToken" }
    Lease:
      type: object
      additionalProperties: true
      required: [policy, state, owner, mode, renew, ttlMs, expiresInMs, validUntil, grantedAt, heldForMs]
      description: Has `key` and `fencingToken`, or `grants` if it was acquired for several keys.
      properties:
        policy: { $ref: "#/components/schemas/PolicyName" }
        key: { $ref: "#/components/schemas/Key" }
        fencingToken: { $ref: "#/components/schemas/FencingToken" }
        permit: { $ref: "#/components/schemas/Permit" }
        state:
          description: "`uncertain`: the backend is silent or failing; the lease is good for `expiresInMs` all the same."
          type: string
          enum: [held, uncertain]
        owner: { $ref: "#/components/schemas/Owner" }
        mode: { $ref: "#/components/schemas/Mode" }
        renew: { type: string, enum: [auto, manual] }
        ttlMs: { $ref: "#/components/schemas/Millis" }
        expiresInMs: { $ref: "#/components/schemas/Millis" }
        validUntil: { type: string, format: date-time }
        grantedAt: { type: string, format: date-time }
        heldForMs: { $ref: "#/components/schemas/Millis" }
        grants: { $ref: "#/components/schemas/KeyGrants" }
    Holder:
      type: object
      description: >-
        A lease of this sidecar, or another sidecar. For the latter, `since` and `heldForMs` say when it took the key,
        and its current lease may be much younger.
      additionalProperties: true
      required: [owner, mode]
      properties:
        owner: { $ref: "#/components/schemas/Owner" }
        host: { $ref: "#/components/schemas/Host" }
        mode: { $ref: "#/components/schemas/Mode" }
        fencingToken: { $ref: "#/components/schemas/FencingToken" }
        since: { type: string, format: date-time }
        heldForMs: { $ref: "#/components/schemas/Millis" }
        expiresInMs: { $ref: "#/components/schemas/Millis" }
    Success:
      type: object
      description: The newest successful run of a key. `at` is on the server's clock.
      additionalProperties: true
      required: [occurrence, at, agoMs, owner, fencingToken]
      properties:
        occurrence: { $ref: "#/components/schemas/Occurrence" }
        at: { type: string, format: date-time }
        agoMs: { $ref: "#/components/schemas/Millis" }
        owner: { $ref: "#/components/schemas/Owner" }
        fencingToken: { $ref: "#/components/schemas/FencingToken" }
    KeyState:
      type: object
      additionalProperties: true
      required: [policy, key, held, waiters, waitingCallers, local, confirmed, holders]
      properties:
        policy: { $ref: "#/components/schemas/PolicyName" }
        key: { $ref: "#/components/schemas/Key" }
        held: { type: boolean }
        reason:
          description: >-
            Why an exclusive acquire without `wait` would be refused. Absent if it would be granted.
          type: string
          enum: [held, overdue, lock_delay, min_hold, reserved, contended, recovering]
        retryAfterMs:
          description: How long the recovery pause still lasts, if there is one. `reason` is then `recovering`, unless the key is `local`.
          type: integer
          minimum: 0
        owner: { $ref: "#/components/schemas/Owner" }
        host: { $ref: "#/components/schemas/Host" }
        mode: { $ref: "#/components/schemas/Mode" }
        fencingToken: { $ref: "#/components/schemas/FencingToken" }
        since: { type: string, format: date-time }
        heldForMs: { $ref: "#/components/schemas/Millis" }
        expiresInMs: { $ref: "#/components/schemas/Millis" }
        waiters:
          description: Callers that wait, if the key is held here; else sidecars that wait, as the backend counts them.
          type: integer
          minimum: 0
        waitingCallers:
          description: Callers that wait at this sidecar.
          type: integer
          minimum: 0
        waitingSidecars:
          description: Sidecars in the backend's queue, each with any number of callers. Absent if the backend fails.
          type: integer
          minimum: 0
        local:
          description: Whether a lease of this sidecar is among the holders.
          type: boolean
        confirmed:
          description: >-
            Whether held is certain. False if the holder is another sidecar that may only be retaining the key after its last
            lease.
          type: boolean
        holders:
          description: One in exclusive mode, or several in shared mode. The first stands at the top too.
          type: array
          items: { $ref: "#/components/schemas/Holder" }
        omittedHolders:
          description: How many shared leases of this sidecar are missing from `holders`, which has at most 1,000. Absent if none.
          type: integer
          minimum: 1
        lastSuccess: { $ref: "#/components/schemas/Success" }
        lastSuccessError:
          description: Why the key's mark could not be read. It is then unknown whether the key has one.
          type: string
    HeldKeys:
      type: object
      additionalProperties: true
      required: [policy, keys]
      properties:
        policy: { $ref: "#/components/schemas/PolicyName" }
        keys:
          description: Sorted within the page. It may be empty although another page follows.
          type: array
          items:
            type: object
            additionalProperties: true
            required: [key]
            properties:
              key: { $ref: "#/components/schemas/Key" }
              # A `$ref` would make generators declare this enum, whose `held` collides with that of `Code` in Go.
              reason:
                description: As in `KeyState`.
                type: string
                enum: [held, overdue, lock_delay, min_hold, reserved, contended, recovering]
              confirmed: { description: As in `KeyState`., type: boolean }
              waitingSidecars: { description: Sidecars in the backend's queue., type: integer, minimum: 0 }
              holders:
                description: One for each sidecar that holds the key, as the backend has it.
                type: array
                items: { $ref: "#/components/schemas/Holder" }
              error:
                description: Why the key's stored value cannot be read. The other fields are then absent.
                type: string
        reason:
          description: >-
            `recovering` on the last page during a recovery pause. A key that is not listed may then have a holder that the
            backend has lost.
          type: string
        retryAfterMs: { description: How long that pause still lasts., type: integer, minimum: 0 }
        nextCursor:
          description: The `cursor` of the next page. Absent on the last one.
          type: string
    MarkedKeys:
      type: object
      additionalProperties: true
      required: [policy, keys]
      properties:
        policy: { $ref: "#/components/schemas/PolicyName" }
        keys:
          description: Sorted within the page. It may be empty although another page follows.
          type: array
          items:
            type: object
            additionalProperties: true
            required: [key]
            properties:
              key: { $ref: "#/components/schemas/Key" }
              done: { description: "Whether `lastSuccess` still counts as done. If not, only older runs do.", type: boolean }
              lastSuccess: { $ref: "#/components/schemas/Success" }
              error:
                description: Why the key's stored value cannot be read. The other fields are then absent.
                type: string
        reason:
          description: "`recovering` on the last page during a recovery pause. The backend may then have lost marks."
          type: string
        retryAfterMs: { description: How long that pause still lasts., type: integer, minimum: 0 }
        nextCursor:
          description: The `cursor` of the next page. Absent on the last one.
          type: string
    Overview:
      type: object
      additionalProperties: true
      required: [policy, backend, leases, leaseCount, holds, holdCount, waiting, waiters]
      properties:
        policy: { $ref: "#/components/schemas/PolicyName" }
        backend: { type: string }
        host: { $ref: "#/components/schemas/Host" }
        leases:
          description: Oldest first.
          type: array
          maxItems: 1000
          items:
            type: object
            additionalProperties: true
            required: [key, owner, mode, state, fencingToken, heldForMs, expiresInMs, signOfLife]
            properties:
              key: { $ref: "#/components/schemas/Key" }
              owner: { $ref: "#/components/schemas/Owner" }
              mode: { $ref: "#/components/schemas/Mode" }
              state: { type: string, enum: [held, uncertain] }
              fencingToken: { $ref: "#/components/schemas/FencingToken" }
              heldForMs: { $ref: "#/components/schemas/Millis" }
              expiresInMs: { $ref: "#/components/schemas/Millis" }
              signOfLife:
                description: An open stream, or only the last call.
                type: string
                enum: [stream, call]
              lastCallAgoMs: { $ref: "#/components/schemas/Millis" }
        leaseCount: { type: integer, minimum: 0 }
        holds:
          description: The keys that this sidecar holds or waits for, those with the most waiters first.
          type: array
          maxItems: 1000
          items:
            type: object
            additionalProperties: true
            required: [key, held, leases, waiters]
            properties:
              key: { $ref: "#/components/schemas/Key" }
              held:
                description: Whether it is held at the backend, with or without leases.
                type: boolean
              leases: { type: integer, minimum: 0 }
              waiters: { type: integer, minimum: 0 }
        holdCount: { type: integer, minimum: 0 }
        waiting:
          description: The callers that wait, oldest first.
          type: array
          maxItems: 1000
          items:
            type: object
            additionalProperties: true
            required: [key, owner, mode, waitedMs]
            properties:
              key: { $ref: "#/components/schemas/Key" }
              owner: { $ref: "#/components/schemas/Owner" }
              mode: { $ref: "#/components/schemas/Mode" }
              waitedMs: { $ref: "#/components/schemas/Millis" }
              forPermit:
                description: Present and true if the caller takes any of several permits.
                type: boolean
        waiters: { type: integer, minimum: 0 }
    SidecarStatus:
      type: object
      additionalProperties: true
      required: [grants, policies, hiddenPolicies, refusedFiles]
      properties:
        grants:
          description: Whether there is a policy, each one grants locks, and none is hidden or refused.
          type: boolean
        policies: { type: array, items: { $ref: "#/components/schemas/PolicyStatus" } }
        hiddenPolicies:
          description: How many policies are left out because the request lacks the pod's token.
          type: integer
          minimum: 0
        refusedFiles:
          description: The policy files of which no version is served.
          type: array
          items:
            type: object
            additionalProperties: true
            required: [file, reason, message]
            properties:
              file: { type: string }
              reason: { type: string }
              message: { type: string }
    PolicyStatus:
      type: object
      additionalProperties: true
      required: [policy, server, grants, findings]
      properties:
        policy: { $ref: "#/components/schemas/PolicyName" }
        server: { description: All that selects where the locks are stored., type: string }
        grants: { type: boolean }
        detail: { description: Why no lock is granted., type: string }
        pause:
          description: The recovery pause. Absent if there is none.
          type: object
          additionalProperties: true
          required: [retryAfterMs, until, pending]
          properties:
            retryAfterMs: { $ref: "#/components/schemas/Millis" }
            until: { type: string, format: date-time }
            pending:
              description: Whether it has not begun, so that its end is an estimate. Only `pawl --backend` finds such a pause.
              type: boolean
        findings:
          type: array
          items:
            type: object
            additionalProperties: true
            required: [reason, isFatal, message]
            properties:
              reason: { type: string }
              isFatal: { description: Whether it keeps locks from being granted., type: boolean }
              message: { description: The problem and its remedy., type: string }
    SidecarVersion:
      type: object
      additionalProperties: true
      required: [version]
      properties:
        version: { type: string }
    OverviewOfAll:
      type: object
      additionalProperties: true
      required: [policies, hiddenPolicies]
      properties:
        policies: { type: array, items: { $ref: "#/components/schemas/Overview" } }
        hiddenPolicies:
          description: How many policies are left out because the request lacks the pod's token.
          type: integer
          minimum: 0
    RunState:
      type: object
      additionalProperties: true
      required: [policy, key, occurrence, done]
      properties:
        policy: { $ref: "#/components/schemas/PolicyName" }
        key: { $ref: "#/components/schemas/Key" }
        occurrence: { $ref: "#/components/schemas/Occurrence" }
        done: { description: Whether the key's mark lists the occurrence., type: boolean }
        lastSuccess: { $ref: "#/components/schemas/Success" }
    ForgottenMark:
      type: object
      additionalProperties: true
      required: [forgotten]
      properties:
        forgotten: { description: How many occurrences were forgotten., type: integer, minimum: 0 }
    BrokenLease:
      type: object
      additionalProperties: true
      required: [policy, key, fencingToken, owner, freeInMs]
      properties:
        policy: { $ref: "#/components/schemas/PolicyName" }
        key: { $ref: "#/components/schemas/Key" }
        fencingToken: { $ref: "#/components/schemas/FencingToken" }
        owner: { $ref: "#/components/schemas/Owner" }
        freeInMs: { $ref: "#/components/schemas/Millis" }
    EventStream:
      type: object
      required: [event, data]
      properties:
        event: { type: string, enum: [queued, failing, granted, renewed, uncertain, lost, released, failed] }
        data: { type: string }
      description: |
        Server-sent events; this is one of them. `data` is JSON: of `queued` `{"position"}`, of `granted` the grant, of `renewed` and
        `uncertain` `{"expiresInMs","validUntil"}`, of `lost` `{"reason","detail"}`, of `released` `{}`, of `failing` and `failed` a
        problem. An event or a comment comes at least every 4 s, except after the grant with `"events":"last"`.

    Problem:
      type: object
      additionalProperties: true
      required: [type, code, title, status, detail]
      properties:
        type:
          type: string
          format: uri
        code: { $ref: "#/components/schemas/Code" }
        title: { type: string }
        status: { type: integer, minimum: 400, maximum: 599 }
        detail: { type: string }
        retryAfterMs: { $ref: "#/components/schemas/Millis" }
        holder: { $ref: "#/components/schemas/Holder" }
        reason: { type: string }
        traceId: { type: string, pattern: "^[0-9a-f]{32}$" }
        field: { type: string }
        maxMs: { $ref: "#/components/schemas/Millis" }
        key: { $ref: "#/components/schemas/Key" }
        done:
          description: The run that succeeded, or only its name if it is not the newest.
          type: object
          additionalProperties: true
          required: [occurrence]
          properties:
            occurrence: { $ref: "#/components/schemas/Occurrence" }
            at: { type: string, format: date-time }
            agoMs: { $ref: "#/components/schemas/Millis" }
            owner: { $ref: "#/components/schemas/Owner" }
            fencingToken: { $ref: "#/components/schemas/FencingToken" }
        leases:
          description: The oldest leases that the holder's sidecar has instead of the one to break.
          type: array
          items:
            type: object
            additionalProperties: true
            required: [owner, fencingToken, heldForMs]
            properties:
              owner: { $ref: "#/components/schemas/Owner" }
              fencingToken: { $ref: "#/components/schemas/FencingToken" }
              heldForMs: { $ref: "#/components/schemas/Millis" }
        omittedLeases: { description: How many leases are left out of `leases`., type: integer, minimum: 0 }
        limit: { type: integer, minimum: 0 }
        policies: { type: array, items: { $ref: "#/components/schemas/PolicyName" } }
        hint: { description: Advice for people who write the request by hand., type: string }
    Code:
      type: string
      enum:
        - malformed_request
        - invalid_json
        - invalid_key
        - invalid_parameter
        - unauthorized
        - browser_refused
        - key_not_allowed
        - unknown_path
        - unknown_policy
        - ambiguous_policy
        - unknown_lease
        - no_lease
        - method_not_allowed
        - request_timeout
        - other_lease
        - already_done
        - lease_lost
        - lease_released
        - body_too_large
        - uri_too_long
        - unsupported_media_type
        - expectation_failed
        - misdirected_request
        - invalid_field
        - unknown_field
        - duplicate_field
        - idempotency_mismatch
        - too_many_occurrences
        - held
        - limit_reached
        - backend_unavailable
        - backend_no_answer
        - backend_recovering
        - backend_full
        - backend_record_full
        - backend_config
        - backend_tls
        - backend_unsafe
        - lost_while_acquiring
        - policy_not_ready
        - draining
        - holder_no_answer

  headers:
    RetryAfter:
      description: When to retry, in seconds.
      schema: { type: integer, minimum: 0 }
    Authenticate:
      description: The scheme that is asked for.
      schema: { type: string }

  responses:
    BadRequest:
      description: "`malformed_request`, `invalid_json`, `invalid_key`, `invalid_parameter`"
      content: { application/problem+json: { schema: { $ref: "#/components/schemas/Problem" } } }
    Unauthorized:
      description: "`unauthorized`"
      headers: { WWW-Authenticate: { $ref: "#/components/headers/Authenticate" } }
      content: { application/problem+json: { schema: { $ref: "#/components/schemas/Problem" } } }
    Forbidden:
      description: "`key_not_allowed`, `browser_refused`"
      content: { application/problem+json: { schema: { $ref: "#/components/schemas/Problem" } } }
    NoPolicy:
      description: "`unknown_policy`, `ambiguous_policy`"
      content: { application/problem+json: { schema: { $ref: "#/components/schemas/Problem" } } }
    NoLease:
      description: "`unknown_lease`: rely on the lease until the last expiry that you received, then acquire again."
      content: { application/problem+json: { schema: { $ref: "#/components/schemas/Problem" } } }
    NothingToBreak:
      description: "`no_lease`, with the `reason` `released` or `expired` if the holder lost the key while the call waited; `unknown_policy`, `ambiguous_policy`"
      content: { application/problem+json: { schema: { $ref: "#/components/schemas/Problem" } } }
    OtherLease:
      description: "`other_lease`, with `leases` if another sidecar has reported them"
      content: { application/problem+json: { schema: { $ref: "#/components/schemas/Problem" } } }
    HolderNoAnswer:
      description: "`holder_no_answer`"
      content: { application/problem+json: { schema: { $ref: "#/components/schemas/Problem" } } }
    Done:
      description: "`already_done`, with `done`"
      content: { application/problem+json: { schema: { $ref: "#/components/schemas/Problem" } } }
    Gone:
      description: "`lease_lost` (stop the work) or `lease_released`, with `reason`. Of an acquire: a replay whose lease has ended."
      content: { application/problem+json: { schema: { $ref: "#/components/schemas/Problem" } } }
    MediaType:
      description: "`unsupported_media_type`"
      content: { application/problem+json: { schema: { $ref: "#/components/schemas/Problem" } } }
    Unprocessable:
      description: "`invalid_field`, `unknown_field`, `duplicate_field` with `field`; `idempotency_mismatch`; `too_many_occurrences` with `retryAfterMs`"
      content: { application/problem+json: { schema: { $ref: "#/components/schemas/Problem" } } }
    Locked:
      description: >-
        `held`, with `holder` if there is one. The `reason` is `held`, `overdue`, `lock_delay`,
        `min_hold`, `reserved` or `contended`. Only `held` and `min_hold` mean that another caller
        has taken on the work
      headers: { Retry-After: { $ref: "#/components/headers/RetryAfter" } }
      content: { application/problem+json: { schema: { $ref: "#/components/schemas/Problem" } } }
    TooMany:
      description: "`limit_reached`, with `reason` and, unless that is `overloaded`, `limit`"
      headers: { Retry-After: { $ref: "#/components/headers/RetryAfter" } }
      content: { application/problem+json: { schema: { $ref: "#/components/schemas/Problem" } } }
    Unavailable:
      description: >-
        `backend_unavailable`, `backend_no_answer`, `backend_recovering` (`retryAfterMs` is the rest
        of the pause), `backend_full`, `backend_record_full`, `backend_config`, `backend_tls`,
        `backend_unsafe`, `lost_while_acquiring`, `policy_not_ready`, `draining`
      headers: { Retry-After: { $ref: "#/components/headers/RetryAfter" } }
      content: { application/problem+json: { schema: { $ref: "#/components/schemas/Problem" } } }
    Refused:
      description: >-
        Refused before it was looked at: `unknown_path`, `method_not_allowed`, `request_timeout`, `body_too_large`,
        `uri_too_long`, `expectation_failed`, `misdirected_request`.
        Invalid HTTP gets 400, and a head that is too large gets 431, both without a body.
      content: { application/problem+json: { schema: { $ref: "#/components/schemas/Problem" } } }
