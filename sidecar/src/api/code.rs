//! The API's error codes, which `docs/errors.md` explains to users.

use http::StatusCode;
use pawl_api::Problem;

macro_rules! codes {
    ($($(#[doc = $doc:literal])+ $name:ident = $status:ident $code:literal $title:literal,)*) => {
        /// An error code of the API, with its HTTP status and title.
        #[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
        pub enum Code {$(
            $(#[doc = $doc])+
            $name,
        )*}

        impl Code {
            /// Every error code, in declaration order.
            pub const ALL: &[Self] = &[$(Self::$name),*];

            /// Returns the stable identifier, which appears as `code` in the response and at the
            /// end of its `type`.
            pub const fn as_str(self) -> &'static str {
                match self {$(Self::$name => $code,)*}
            }

            /// Returns the `type` of responses with this code.
            const fn type_uri(self) -> &'static str {
                match self {$(Self::$name => concat!("https://pawl.dev/problems/", $code),)*}
            }

            /// Returns the HTTP status of responses with this code.
            pub const fn status(self) -> StatusCode {
                match self {$(Self::$name => StatusCode::$status,)*}
            }

            /// Returns a one-sentence summary that is the same for all errors with this code.
            pub const fn title(self) -> &'static str {
                match self {$(Self::$name => $title,)*}
            }
        }
    };
}

impl Code {
    /// Creates the problem details for an error with this code.
    pub(super) fn problem(self, detail: &dyn std::fmt::Display) -> Problem<'static> {
        Problem {
            type_uri: self.type_uri().into(),
            code: self.as_str().into(),
            title: self.title().into(),
            status: self.status().as_u16(),
            detail: detail.to_string().into(),
            ..Problem::default()
        }
    }
}

codes! {
    /// The request is malformed or ambiguous.
    MalformedRequest = BAD_REQUEST "malformed_request" "The request is malformed",
    /// The body is not valid JSON.
    InvalidJson = BAD_REQUEST "invalid_json" "The body is not valid JSON",
    /// The key in the path is invalid.
    InvalidKey = BAD_REQUEST "invalid_key" "The key in the path is invalid",
    /// A query parameter or a header is invalid.
    InvalidParameter = BAD_REQUEST "invalid_parameter" "A query parameter or header is invalid",
    /// The policy requires the pod's bearer token, which is missing or wrong.
    Unauthorized = UNAUTHORIZED "unauthorized" "The policy requires the pod's bearer token",
    /// The request comes from a browser.
    BrowserRefused = FORBIDDEN "browser_refused" "Requests from browsers are not allowed",
    /// No pattern in the policy's `keys.allow` matches the key.
    KeyNotAllowed = FORBIDDEN "key_not_allowed" "The policy does not allow this key",
    /// The path matches no route.
    UnknownPath = NOT_FOUND "unknown_path" "The path was not found",
    /// The sidecar has no policy with this name.
    UnknownPolicy = NOT_FOUND "unknown_policy" "The policy was not found in this sidecar",
    /// The path uses `-` as the policy name, but the sidecar does not have exactly one policy.
    AmbiguousPolicy = NOT_FOUND "ambiguous_policy" "A policy name is required unless the sidecar has exactly one policy",
    /// The lease does not exist, or it ended too long ago to be remembered.
    UnknownLease = NOT_FOUND "unknown_lease" "The lease was not found: rely on it until the last expiry that you received, then acquire again",
    /// The request is to break a lease, but no lease holds the key.
    NoLease = NOT_FOUND "no_lease" "No lease holds the key",
    /// The path exists, but does not allow this method.
    MethodNotAllowed = METHOD_NOT_ALLOWED "method_not_allowed" "The method is not allowed for this path",
    /// The request took too long to arrive.
    RequestTimeout = REQUEST_TIMEOUT "request_timeout" "Timed out reading the request",
    /// A lease was to be broken, but the key is held with another token.
    OtherLease = CONFLICT "other_lease" "The key is held with a different token",
    /// The key's mark lists the occurrence of the `once` run.
    AlreadyDone = CONFLICT "already_done" "This run has already completed",
    /// The lease ended without being released.
    LeaseLost = GONE "lease_lost" "The lease was lost: stop the work that it protects",
    /// The lease has already been released.
    LeaseReleased = GONE "lease_released" "The lease has already been released",
    /// The body is larger than 32 KiB.
    BodyTooLarge = PAYLOAD_TOO_LARGE "body_too_large" "The body is too large",
    /// The request target is longer than 8 KiB.
    UriTooLong = URI_TOO_LONG "uri_too_long" "The request target is too long",
    /// The body is not declared as JSON.
    UnsupportedMediaType = UNSUPPORTED_MEDIA_TYPE "unsupported_media_type" "The body is not application/json",
    /// The `Expect` header has an unsupported value.
    ExpectationFailed = EXPECTATION_FAILED "expectation_failed" "The Expect header is not supported",
    /// The `Host` header names another server.
    Misdirected = MISDIRECTED_REQUEST "misdirected_request" "The Host header is not allowed",
    /// A body field has an invalid value.
    InvalidField = UNPROCESSABLE_ENTITY "invalid_field" "A field has an invalid value",
    /// The body has a field that the verb does not accept.
    UnknownField = UNPROCESSABLE_ENTITY "unknown_field" "The body has an unknown field",
    /// A field appears twice in the body.
    DuplicateField = UNPROCESSABLE_ENTITY "duplicate_field" "The body has a duplicate field",
    /// The `Idempotency-Key` was already used for a different request.
    IdempotencyMismatch = UNPROCESSABLE_ENTITY "idempotency_mismatch" "The Idempotency-Key was already used for a different request",
    /// The key's mark is full of recent runs, and the `once` run has no `keep`.
    TooManyOccurrences = UNPROCESSABLE_ENTITY "too_many_occurrences" "The key has too many recent occurrences",
    /// The key is held, or closed for another reason, which the response names.
    Held = LOCKED "held" "The key is busy",
    /// A limit of the sidecar or of the policy has been reached.
    LimitReached = TOO_MANY_REQUESTS "limit_reached" "A limit has been reached",
    /// The backend is unavailable, and the call did not take effect.
    BackendUnavailable = SERVICE_UNAVAILABLE "backend_unavailable" "The backend is unavailable",
    /// A backend call got no usable response, so it may or may not have taken effect.
    BackendNoAnswer = SERVICE_UNAVAILABLE "backend_no_answer" "The backend did not respond: the request may or may not have taken effect",
    /// The backend may have lost locks, and grants none until they have expired.
    BackendRecovering = SERVICE_UNAVAILABLE "backend_recovering" "The backend is recovering from a crash, failover or restore",
    /// The backend is out of capacity.
    BackendFull = SERVICE_UNAVAILABLE "backend_full" "The backend is out of capacity",
    /// The key's lock record has no room for another sidecar.
    BackendRecordFull = SERVICE_UNAVAILABLE "backend_record_full" "Too many sidecars are holding or waiting for the key",
    /// The backend's credentials, permissions or addresses are misconfigured.
    BackendConfig = SERVICE_UNAVAILABLE "backend_config" "The backend is misconfigured",
    /// The TLS connection to the backend failed.
    BackendTls = SERVICE_UNAVAILABLE "backend_tls" "The TLS connection to the backend failed",
    /// The backend is configured in a way that makes locks unsafe.
    BackendUnsafe = SERVICE_UNAVAILABLE "backend_unsafe" "The backend's configuration is unsafe for locks",
    /// A key was lost before its lease was delivered, or before its mark was removed.
    LostWhileAcquiring = SERVICE_UNAVAILABLE "lost_while_acquiring" "The lease was lost before it could be granted",
    /// The policy was refused, or is switching to another backend.
    PolicyNotReady = SERVICE_UNAVAILABLE "policy_not_ready" "The policy is not ready",
    /// The sidecar is shutting down.
    Draining = SERVICE_UNAVAILABLE "draining" "The sidecar is shutting down",
    /// Another sidecar was asked to break a lease, and has not responded.
    HolderNoAnswer = GATEWAY_TIMEOUT "holder_no_answer" "The holder's sidecar did not react",
}
