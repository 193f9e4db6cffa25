//! Logs in, and keeps the auth token for all connections of a backend.
//!
//! etcd spends about 100 ms of CPU time on each login, and finishes that work even if the client
//! has given up. So a new connection reuses the auth token, concurrent callers share one login, and
//! that login gets a long timeout.

use std::{sync::Arc, time::Duration};

use futures::{
    FutureExt as _,
    future::{self, BoxFuture, Shared},
};
use parking_lot::Mutex;
use pawl_kit::secrets::Fingerprint;
use pawl_lock::BackendError;
use tokio::{
    task::JoinSet,
    time::{sleep, timeout},
};
use tonic::metadata::AsciiMetadataValue;

use super::{
    RANGE_METHOD, RecordName,
    config::EtcdConfig,
    connection::EtcdConnection,
    errors, keys,
    proto::{AuthenticateRequest, AuthenticateResponse, RangeRequest, RangeResponse},
};
use crate::{Login, ValueSource};

const AUTHENTICATE_METHOD: &str = "/etcdserverpb.Auth/Authenticate";

/// The timeout of a login. It is long, because the member has just shown that it works.
const LOGIN_TIMEOUT: Duration = Duration::from_secs(10);
/// The timeout after a login has timed out. It is much longer, because the next login also has to
/// wait for the abandoned ones of all sidecars.
const LOGIN_RETRY_TIMEOUT: Duration = Duration::from_mins(1);
/// How long a read may take before the auth token is suspected of blocking it.
const BLOCKED_READ_DELAY: Duration = Duration::from_secs(1);

/// The proof of a login, which is sent with each call.
pub(super) type AuthToken = AsciiMetadataValue;

/// A login whose result several callers can wait for.
type SharedLogin = Shared<BoxFuture<'static, Result<(), BackendError>>>;

/// Provides the auth token of a backend.
pub(super) struct Authenticator {
    login: ValueSource<Option<Login>>,
    /// A key that the user may read, to test an auth token.
    readable_key: Vec<u8>,
    state: Arc<Mutex<AuthState>>,
    /// The last login, and the task that completes it even if its callers are cancelled.
    last_login: Mutex<Option<(SharedLogin, JoinSet<()>)>>,
}

#[derive(Default)]
struct AuthState {
    /// The auth token from the last login, and the fingerprint of the credentials that it used.
    auth_token: Option<(AuthToken, Fingerprint)>,
    /// Whether a login has timed out since the last successful one.
    has_timed_out: bool,
}

impl Authenticator {
    pub(super) fn new(config: &EtcdConfig) -> Self {
        Self {
            login: Arc::clone(&config.login),
            readable_key: keys::record_key(&config.scope, &RecordName::Floor),
            state: Arc::default(),
            last_login: Mutex::default(),
        }
    }

    /// Returns the auth token from the last login, if there is one.
    pub(super) fn auth_token(&self) -> Option<AuthToken> {
        let state = self.state.lock();
        let (auth_token, _) = state.auth_token.as_ref()?;
        Some(auth_token.clone())
    }

    /// Returns how long the next login may take.
    pub(super) fn login_timeout(&self) -> Duration {
        if self.state.lock().has_timed_out {
            LOGIN_RETRY_TIMEOUT
        } else {
            LOGIN_TIMEOUT
        }
    }

    /// Prepares a new connection. Logs in, unless the credentials are unchanged and the member
    /// accepts the last auth token. Cancel safe.
    pub(super) async fn authenticate(
        &self,
        connection: &EtcdConnection,
        step_timeout: Duration,
    ) -> Result<(), BackendError> {
        let credentials = (self.login)()?.as_ref().map(fingerprint);
        let last_auth_token = self.state.lock().auth_token.clone();

        if let Some((auth_token, used_credentials)) = last_auth_token
            && Some(used_credentials) == credentials
        {
            let test = self.is_accepted(connection, auth_token);
            let result = timeout(BLOCKED_READ_DELAY + step_timeout, test).await;
            if result.map_err(|_| errors::connect_timeout(&connection.address()))? {
                return Ok(());
            }
        }

        self.log_in(connection, step_timeout).await
    }

    /// Tests an auth token with a read that the member serves by itself.
    ///
    /// A simple token names a position in the Raft log, and a member blocks each call until it has
    /// reached that position. After a restore, it may never do so. A second read without the token
    /// tells this apart from a member that is just slow.
    async fn is_accepted(&self, connection: &EtcdConnection, auth_token: AuthToken) -> bool {
        let read = |auth_token| {
            let request = RangeRequest {
                serializable: true,
                ..RangeRequest::for_key(self.readable_key.clone())
            };
            connection.unary::<_, RangeResponse>(auth_token, RANGE_METHOD, request)
        };
        let later_read_without_token = async {
            sleep(BLOCKED_READ_DELAY).await;
            read(None).await
        };

        tokio::select! {
            biased;
            // Any other error recurs in the first call on the connection, which handles it.
            result = read(Some(auth_token)) => !result.is_err_and(|it| errors::needs_login(&it)),
            _ = later_read_without_token => false,
        }
    }

    /// Logs in on `connection`, or waits for the login that is already in progress on any
    /// connection. Cancel safe: the login continues, and its auth token is kept.
    pub(super) async fn log_in(
        &self,
        connection: &EtcdConnection,
        step_timeout: Duration,
    ) -> Result<(), BackendError> {
        self.join_or_start_login(connection, step_timeout)?.await
    }

    fn join_or_start_login(
        &self,
        connection: &EtcdConnection,
        step_timeout: Duration,
    ) -> Result<SharedLogin, BackendError> {
        let mut last_login = self.last_login.lock();
        if let Some((login, _)) = &*last_login
            && login.peek().is_none()
        {
            return Ok(login.clone());
        }

        let Some(credentials) = (self.login)()? else {
            *self.state.lock() = AuthState::default();
            return Ok(future::ok(()).boxed().shared());
        };

        let state = Arc::clone(&self.state);
        let connection = connection.clone();
        let key = self.readable_key.clone();
        let login_timeout = self.login_timeout();
        let login = async move {
            confirm_quorum(&connection, key, step_timeout).await?;
            run_login(&state, &connection, &credentials, login_timeout).await
        };
        let login = login.boxed().shared();

        let mut task = JoinSet::new();
        task.spawn(login.clone().map(drop));
        *last_login = Some((login.clone(), task));
        Ok(login)
    }
}

/// Fails unless the member reaches a quorum within `step_timeout`. A login would hang otherwise.
///
/// etcd confirms the quorum for a linearizable read before it rejects that read for lacking an auth
/// token.
async fn confirm_quorum(
    connection: &EtcdConnection,
    key: Vec<u8>,
    step_timeout: Duration,
) -> Result<(), BackendError> {
    let read = connection.unary::<_, RangeResponse>(None, RANGE_METHOD, RangeRequest::for_key(key));
    let Ok(result) = timeout(step_timeout, read).await else {
        return Err(errors::connect_timeout(&connection.address()));
    };

    match result.map_err(|status| errors::from_status(&connection.address(), &status)) {
        Err(error) if errors::is_member_failure(&error) => Err(error),
        _ => Ok(()),
    }
}

/// Sends a login, and stores its auth token in `state`. There is none if the cluster has
/// authentication disabled.
async fn run_login(
    state: &Mutex<AuthState>,
    connection: &EtcdConnection,
    login: &Login,
    login_timeout: Duration,
) -> Result<(), BackendError> {
    let request = AuthenticateRequest {
        name: login.username.clone(),
        password: login.password.expose().to_owned(),
    };
    let call = connection.unary(None, AUTHENTICATE_METHOD, request);
    let Ok(result) = timeout(login_timeout, call).await else {
        state.lock().has_timed_out = true;
        return Err(errors::connect_timeout(&connection.address()));
    };

    let auth_token = match result {
        Ok(AuthenticateResponse { auth_token, .. }) => Some(parse_auth_token(&auth_token)?),
        Err(status) if status.message().contains("authentication is not enabled") => None,
        Err(status) => return Err(errors::from_status(&connection.address(), &status)),
    };
    *state.lock() = AuthState {
        auth_token: auth_token.map(|auth_token| (auth_token, fingerprint(login))),
        has_timed_out: false,
    };
    Ok(())
}

fn parse_auth_token(text: &str) -> Result<AuthToken, BackendError> {
    AuthToken::try_from(text).map_err(|_| {
        errors::protocol_error("etcd returned an auth token that is not a valid header value")
    })
}

fn fingerprint(login: &Login) -> Fingerprint {
    Fingerprint::from_content(&(&login.username, login.password.expose()))
}
