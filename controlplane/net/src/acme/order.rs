//! Runs one ACME certificate order for one host name (RFC 8555 section 7.4), blocking the thread.

#[cfg(test)]
mod tests;

use std::collections::HashMap;
use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use instant_acme::{
    Account, AuthorizationStatus, ChallengeStatus, ChallengeType, Error, Identifier, NewAccount,
    NewOrder, Order, OrderStatus,
};
use tokio::runtime::Handle;

use super::client::CaClient;
use super::dns_hook::TxtRecord;
use super::{
    AcmeChange, AcmeSettings, AcmeState, Certificate, Challenge, ChallengeKind, ExternalAccount,
    renewal_info, unix_now,
};

/// How long an order is polled while the CA validates, and again while it signs.
const POLL_TIMEOUT: Duration = Duration::from_secs(120);
/// The same for a validation, if the CA asks for more time with `Retry-After`. The challenge must stay
/// in place meanwhile, so the attempt cannot end and be resumed.
const SLOW_VALIDATION_TIMEOUT: Duration = Duration::from_secs(15 * 60);
/// The first delay between two polls without `Retry-After`, and its growth.
const FIRST_POLL_DELAY: Duration = Duration::from_millis(250);
const POLL_BACKOFF: f64 = 1.3;
const MAX_POLL_DELAY: Duration = Duration::from_secs(30);
/// The age at which a finalized order is given up, even if the CA still claims to process it.
const MAX_ORDER_AGE: Duration = Duration::from_secs(24 * 3_600);
/// The delay after a rate limit without `Retry-After`, in seconds.
const RATE_LIMIT_DELAY: u64 = 3_600;
/// Maximum length of an error message from the CA, since these are stored and replicated.
const MAX_REASON_CHARS: usize = 500;

/// Why an order has failed.
#[derive(Debug, thiserror::Error)]
pub enum OrderError {
    /// The CA has rejected the name, or could not validate it.
    #[error("{0}")]
    Rejected(String),
    /// The CA, the cluster or the DNS-01 hook command is temporarily unavailable.
    #[error("{reason}")]
    Unavailable {
        /// The cause.
        reason: String,
        /// Seconds to wait before the next order.
        retry_after: Option<u64>,
    },
}

impl OrderError {
    /// Creates a temporary error without a retry delay.
    pub fn unavailable(reason: impl ToString) -> Self {
        Self::Unavailable { reason: reason.to_string(), retry_after: None }
    }
}

/// The shared ACME state, as a certificate order reads and changes it.
pub trait AcmeStore {
    /// The newest ACME state (accounts, certificates and challenges) that this node has.
    fn state(&self) -> Arc<AcmeState>;

    /// Commits a change to the shared ACME state, and waits until the cluster's nodes have applied
    /// it.
    fn commit(&self, change: AcmeChange) -> Result<(), OrderError>;

    /// Whether this node is still responsible for ordering certificates.
    fn is_leader(&self) -> bool;
}

/// Orders certificates from one CA.
pub struct Issuer {
    /// The CA, and how to prove control of a name.
    pub settings: AcmeSettings,
    runtime: Handle,
    /// Held while an account is created, so that concurrent orders share one.
    registration: Mutex<()>,
    /// The orders whose certificates were not ready in time, by host name.
    pending: Mutex<HashMap<String, FinalizedOrder>>,
}

/// An order for which the CA has the signing request, and so will issue a certificate.
struct FinalizedOrder {
    order: Order,
    /// The client through which `order` sends its requests.
    client: CaClient,
    /// The private key of the certificate, in PEM.
    key: String,
    challenge: ChallengeKind,
    finalized: Instant,
}

impl Issuer {
    /// Creates an issuer whose requests run on `runtime`.
    pub fn new(settings: AcmeSettings, runtime: Handle) -> Self {
        Self { settings, runtime, registration: Mutex::default(), pending: Mutex::default() }
    }

    /// Queries the CA's ACME Renewal Information (ARI). Returns the suggested renewal time in Unix
    /// seconds, and the response's `Retry-After` in seconds.
    pub fn suggested_renewal(&self, certificate: &Certificate) -> (Option<u64>, Option<u64>) {
        let client = CaClient::new(self.settings.trusted.clone());
        let time = self.runtime.block_on(renewal_info::suggested_time(&client, certificate));
        (time, client.retry_after())
    }

    /// Orders a certificate for `name`, and blocks until the CA has issued it. If the CA is slow or
    /// down after it has accepted the order, the next call continues with the same order.
    pub fn order(
        &self,
        name: &str,
        kind: ChallengeKind,
        store: &dyn AcmeStore,
    ) -> Result<Certificate, OrderError> {
        let pending = self.pending_orders().remove(name);
        let client = match &pending {
            Some(pending) => pending.client.clone(),
            None => CaClient::new(self.settings.trusted.clone()),
        };
        let attempt = Attempt { issuer: self, client, name, store };

        let mut finalized = pending.map_or_else(|| attempt.finalize(kind), Ok)?;
        let chain = match attempt.download(&mut finalized.order) {
            Err(error @ OrderError::Unavailable { .. }) => {
                // An order with a problem is over, even if its cause was temporary.
                if finalized.order.state().error.is_none() {
                    self.pending_orders().insert(name.into(), finalized);
                }
                return Err(error);
            }
            chain => chain?,
        };

        let received = unix_now();
        let not_after = validity(&chain).map(|it| it.end).filter(|not_after| *not_after > received);
        let not_after = not_after.ok_or_else(|| {
            OrderError::Rejected(
                "the certificate is malformed, or has expired by this node's clock".into(),
            )
        })?;
        Ok(Certificate {
            chain,
            key: finalized.key,
            directory: self.settings.directory.clone(),
            received,
            not_after,
            challenge: Some(finalized.challenge),
        })
    }

    fn pending_orders(&self) -> MutexGuard<'_, HashMap<String, FinalizedOrder>> {
        let mut orders = self.pending.lock().unwrap_or_else(PoisonError::into_inner);

        orders.retain(|_, order| order.finalized.elapsed() < MAX_ORDER_AGE);
        orders
    }
}

struct Attempt<'a> {
    issuer: &'a Issuer,
    client: CaClient,
    name: &'a str,
    store: &'a dyn AcmeStore,
}

impl Attempt<'_> {
    fn call<T>(&self, request: impl Future<Output = Result<T, Error>>) -> Result<T, OrderError> {
        self.issuer.runtime.block_on(request).map_err(|error| self.classify(&error))
    }

    fn classify(&self, error: &Error) -> OrderError {
        let reason = match error {
            Error::Api(problem) => problem.to_string().replacen("API error", "the CA reports", 1),
            other => other.to_string(),
        };
        let reason: String =
            reason.replace(char::is_control, " ").chars().take(MAX_REASON_CHARS).collect();
        let retry_after = self.client.retry_after();
        match error {
            _ if is_problem(error, "externalAccountRequired") => OrderError::Rejected(format!(
                "the CA requires an external account binding; set --acme-eab-kid and \
                 --acme-eab-key-file ({reason})"
            )),
            _ if is_problem(error, "rateLimited") => OrderError::Unavailable {
                reason,
                retry_after: retry_after.or(Some(RATE_LIMIT_DELAY)),
            },
            Error::Api(problem) if problem.status < Some(500) && !is_problem(error, "badNonce") => {
                OrderError::Rejected(reason)
            }
            _ => OrderError::Unavailable { reason, retry_after },
        }
    }

    /// Returns the stored ACME account and its credentials. Registers a new account if there is
    /// none, or if the CA has reported the stored one as `unknown`.
    fn account(&self, unknown: Option<&str>) -> Result<(Account, String), OrderError> {
        let AcmeSettings { directory, email, external_account, .. } = &self.issuer.settings;
        if directory.parse::<hyper::Uri>().is_err() {
            return Err(OrderError::unavailable("--acme-directory is no valid URL"));
        }

        let builder = Account::builder_with_http(Box::new(self.client.clone()));
        let registration = self.issuer.registration.lock().unwrap_or_else(PoisonError::into_inner);
        let stored = self.store.state().accounts.get(directory).cloned();
        if let Some(stored) = stored.filter(|stored| Some(&**stored) != unknown)
            && let Ok(credentials) = serde_json::from_str(&stored)
        {
            drop(registration);
            return Ok((self.call(builder.from_credentials(credentials))?, stored));
        }
        let contact = format!("mailto:{email}");
        let new = NewAccount {
            contact: &[&contact],
            terms_of_service_agreed: true,
            only_return_existing: false,
        };
        let key = external_account.as_ref().map(ExternalAccount::read_key).transpose();
        let key = key.map_err(OrderError::unavailable)?;
        let creation = builder.create(&new, directory.clone(), key.as_ref());
        let (account, credentials) = self.call(creation)?;

        let credentials = serde_json::to_string(&credentials).map_err(OrderError::unavailable)?;
        let change =
            AcmeChange::Account { directory: directory.clone(), credentials: credentials.clone() };
        self.store.commit(change).map(|()| (account, credentials))
    }

    fn create(&self) -> Result<Order, OrderError> {
        let (runtime, names) = (&self.issuer.runtime, [Identifier::Dns(self.name.into())]);
        let (account, credentials) = self.account(None)?;
        let state = self.store.state();
        let old = state
            .certificates
            .get(self.name)
            .filter(|it| it.directory == self.issuer.settings.directory);
        // Exempt from rate limits. It fails if the CA has no ARI, or the certificate is already replaced.
        if let Some(old) = old.and_then(|old| renewal_info::identifier(old))
            && let Ok(order) =
                runtime.block_on(account.new_order(&NewOrder::new(&names).replaces(old)))
        {
            return Ok(order);
        }
        match runtime.block_on(account.new_order(&NewOrder::new(&names))) {
            Err(error) if self.is_account_gone(&account, &error) => {
                self.call(self.account(Some(&credentials))?.0.new_order(&NewOrder::new(&names)))
            }
            order => order.map_err(|error| self.classify(&error)),
        }
    }

    /// Whether `error` means that the CA no longer accepts the account. `unauthorized` can also
    /// refuse just one name, and a binding key may be good for only one account.
    fn is_account_gone(&self, account: &Account, error: &Error) -> bool {
        let is_refusal =
            |it: &Error| is_problem(it, "accountDoesNotExist") || is_problem(it, "unauthorized");
        if !is_problem(error, "unauthorized") {
            return is_refusal(error);
        }

        // instant-acme has no other POST-as-GET for a URL of our choice. A valid account is no
        // order, and so gives another error.
        let response = self.issuer.runtime.block_on(account.order(account.id().into()));
        response.is_err_and(|error| is_refusal(&error))
    }

    /// Creates an order, proves control of the name, and sends the signing request.
    fn finalize(&self, kind: ChallengeKind) -> Result<FinalizedOrder, OrderError> {
        let mut order = self.create()?;
        self.validate(&mut order, kind).map_err(|error| match error {
            OrderError::Rejected(reason) => OrderError::Rejected(format!("{kind}: {reason}")),
            other => other,
        })?;
        if !self.store.is_leader() {
            return Err(OrderError::unavailable("another node has taken over"));
        }

        let key = self.call(order.finalize())?;
        let client = self.client.clone();
        Ok(FinalizedOrder { order, client, key, challenge: kind, finalized: Instant::now() })
    }

    /// Waits for the certificate chain of a finalized order.
    fn download(&self, order: &mut Order) -> Result<String, OrderError> {
        let still_processing = || OrderError::Unavailable {
            reason: "the CA is still processing the order".into(),
            retry_after: self.client.retry_after(),
        };

        match self.poll(order, OrderStatus::Valid, POLL_TIMEOUT)? {
            Some(OrderStatus::Valid) => {
                self.call(order.certificate())?.ok_or_else(still_processing)
            }
            Some(_) => Err(OrderError::Rejected("the CA has declared the order invalid".into())),
            None => Err(still_processing()),
        }
    }

    /// Polls an order until it has the status `wanted` or is invalid, and returns that status. `None`
    /// if the next poll would be later than [`POLL_TIMEOUT`], or than `max_requested` after a
    /// `Retry-After` (RFC 8555 section 7.4).
    fn poll(
        &self,
        order: &mut Order,
        wanted: OrderStatus,
        max_requested: Duration,
    ) -> Result<Option<OrderStatus>, OrderError> {
        let started = Instant::now();
        let mut backoff = FIRST_POLL_DELAY;
        let mut delay = backoff;

        loop {
            std::thread::sleep(delay);
            let state = self.call(order.refresh())?;
            if let Some(problem) = &state.error {
                return Err(self.classify(&Error::Api(problem.clone())));
            }
            if state.status == wanted || state.status == OrderStatus::Invalid {
                return Ok(Some(state.status));
            }

            backoff = backoff.mul_f64(POLL_BACKOFF).min(MAX_POLL_DELAY);
            let requested = self.client.retry_after().map(Duration::from_secs);
            let timeout = if requested.is_some() { max_requested } else { POLL_TIMEOUT };
            delay = requested.unwrap_or(backoff);
            if started.elapsed() + delay > timeout {
                return Ok(None);
            }
        }
    }

    /// Answers the challenge of the order's only authorization, and waits for the result.
    fn validate(&self, order: &mut Order, kind: ChallengeKind) -> Result<(), OrderError> {
        let _record = self.start_challenge(order, kind)?;
        match self.poll(order, OrderStatus::Ready, SLOW_VALIDATION_TIMEOUT)? {
            Some(OrderStatus::Ready) => return Ok(()),
            Some(_) => {}
            // Another kind of challenge may get through.
            None => return Err(OrderError::Rejected("the validation has timed out".into())),
        }

        let mut authorizations = order.authorizations();
        let problem = self.issuer.runtime.block_on(async {
            let mut authorization = authorizations.next().await?.ok()?;
            authorization.refresh().await.ok()?.challenges.iter().find_map(|it| it.error.clone())
        });
        Err(match problem {
            Some(problem) => self.classify(&Error::Api(problem)),
            None => OrderError::Rejected("the CA could not validate the name".into()),
        })
    }

    fn start_challenge(
        &self,
        order: &mut Order,
        kind: ChallengeKind,
    ) -> Result<Option<TxtRecord<'_>>, OrderError> {
        let mut authorizations = order.authorizations();
        let authorization = self.call(async { authorizations.next().await.transpose() })?;
        let Some(mut authorization) =
            authorization.filter(|it| it.status == AuthorizationStatus::Pending)
        else {
            return Ok(None); // the CA remembers an earlier validation
        };
        let challenge = authorization.challenge(match kind {
            ChallengeKind::Http => ChallengeType::Http01,
            ChallengeKind::TlsAlpn => ChallengeType::TlsAlpn01,
            ChallengeKind::Dns => ChallengeType::Dns01,
        });
        let mut challenge =
            challenge.ok_or_else(|| OrderError::Rejected("the CA does not offer it".into()))?;
        let proof = challenge.key_authorization();
        let record = match (kind, &self.issuer.settings.dns_hook) {
            (ChallengeKind::Dns, Some(command)) => {
                let record = TxtRecord::present(command, self.name, proof.dns_value());
                // For an exact name, the next attempt should use another challenge.
                Some(record.map_err(|error| OrderError::Rejected(error.to_string()))?)
            }
            _ => {
                let open = Challenge { kind, key_authorization: proof.as_str().into() };
                self.store.commit(AcmeChange::Challenge(self.name.into(), Some(open)))?;
                None
            }
        };
        // A former leader may have begun the validation.
        if challenge.status == ChallengeStatus::Pending {
            self.call(challenge.set_ready())?;
        }
        Ok(record)
    }
}

/// Whether the CA has responded with this error type of RFC 8555 section 6.7.
fn is_problem(error: &Error, name: &str) -> bool {
    let Error::Api(problem) = error else { return false };
    problem.r#type.as_deref().and_then(|it| it.strip_prefix("urn:ietf:params:acme:error:"))
        == Some(name)
}

/// The validity of a chain's first certificate, in Unix seconds.
pub(super) fn validity(chain: &str) -> Option<Range<u64>> {
    let (_, pem) = x509_parser::pem::parse_x509_pem(chain.as_bytes()).ok()?;
    let certificate = pem.parse_x509().ok()?;
    let validity = certificate.validity();

    let start = u64::try_from(validity.not_before.timestamp()).unwrap_or(0);
    Some(start..u64::try_from(validity.not_after.timestamp()).ok()?)
}
