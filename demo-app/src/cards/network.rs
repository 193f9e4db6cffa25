//! A simulated card network, which accepts every charge after a fixed delay.

use std::collections::{HashMap, HashSet};
use std::time::Duration;

use parking_lot::Mutex;

/// How long each call takes.
pub(super) const NETWORK_DELAY: Duration = Duration::from_millis(500);
/// The amount of every payment.
pub(super) const PAYMENT_AMOUNT: i64 = 100;

/// One payment from an account.
#[derive(Debug)]
pub(super) struct CardPayment {
    pub(super) idempotency_key: String,
    pub(super) account: u32,
}

/// What the network has seen of one account.
#[derive(Debug, Default, Clone)]
pub(super) struct AccountCharges {
    pub(super) paid_out: i64,
    pub(super) max_concurrent_calls: u32,
    concurrent_calls: u32,
    idempotency_keys: HashSet<String>,
}

/// The network, which keeps its own record of the money that has left each account.
#[derive(Debug, Default)]
pub(super) struct CardNetwork(Mutex<HashMap<u32, AccountCharges>>);

impl CardNetwork {
    /// Pays out, unless a payment with this idempotency key has been paid before.
    pub(super) async fn charge(&self, payment: &CardPayment) {
        self.update(payment.account, |charges| {
            charges.concurrent_calls += 1;
            charges.max_concurrent_calls =
                charges.max_concurrent_calls.max(charges.concurrent_calls);
        });

        tokio::time::sleep(NETWORK_DELAY).await;

        self.update(payment.account, |charges| {
            charges.concurrent_calls -= 1;
            if charges
                .idempotency_keys
                .insert(payment.idempotency_key.clone())
            {
                charges.paid_out += PAYMENT_AMOUNT;
            }
        });
    }

    pub(super) fn charges(&self, account: u32) -> AccountCharges {
        self.0.lock().get(&account).cloned().unwrap_or_default()
    }

    fn update(&self, account: u32, change: impl FnOnce(&mut AccountCharges)) {
        change(self.0.lock().entry(account).or_default());
    }
}
