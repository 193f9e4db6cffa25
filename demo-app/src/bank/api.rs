//! The request handlers for accounts, payments and orders.

use serde_json::{Value, json};

use super::execute::WriteReceipt;
use super::fields::{RequestFields, check_name};
use super::operation::{BankOperation, COMPLETED, CallerHeaders, PAID};
use super::{Bank, problem::BankError};
use crate::store::{Account, DEFAULT_AMOUNT, DEFAULT_BALANCE, Order, RowId};

/// The minimum amount of a deduction or an order.
const MIN_AMOUNT: i64 = 1;

/// Opens an account, or resets an existing one. The fields `amount` and `balance` are synonyms.
pub(super) async fn open_account(bank: &Bank, body: &RequestFields) -> Result<Value, BankError> {
    body.reject_unknown(&["userId", "amount", "balance"])?;
    let min_balance = 0;
    let balance = match (
        body.units("amount", min_balance)?,
        body.units("balance", min_balance)?,
    ) {
        (Some(_), Some(_)) => {
            let message = "write either amount or balance: they are the same";
            return Err(BankError::Invalid(message.to_owned()));
        }
        (amount, balance) => amount.or(balance).unwrap_or(DEFAULT_BALANCE),
    };

    let account = bank.store.open_account(&body.user_id()?, balance).await?;
    Ok(account_json(&account))
}

/// Returns an account. One that was never opened has the default balance.
pub(super) async fn get_account(bank: &Bank, user_id: &str) -> Result<Value, BankError> {
    let row = RowId::Account(check_name("userId", user_id)?);
    let account = bank.store.read(&[row]).await?.account;
    Ok(account_json(
        &account.unwrap_or_else(|| Account::new(user_id)),
    ))
}

/// Returns the JSON representation of an account in the API.
pub(super) fn account_json(account: &Account) -> Value {
    json!({
        "userId": account.user_id,
        "initial": account.initial,
        "balance": account.balance,
        "expected": account.expected(),
        "deductions": account.applied,
        "lostUpdates": account.lost_updates(),
        "lastToken": account.last_token,
    })
}

/// Withdraws an amount if the balance covers it.
pub(super) async fn deduct(
    bank: &Bank,
    body: &RequestFields,
    caller: CallerHeaders,
) -> Result<WriteReceipt, BankError> {
    body.reject_unknown(&["userId", "amount"])?;
    pay(bank, body, caller).await
}

/// Withdraws either an amount or the price of a pending order. An order and its account are locked
/// and written together.
pub(super) async fn pay(
    bank: &Bank,
    body: &RequestFields,
    caller: CallerHeaders,
) -> Result<WriteReceipt, BankError> {
    body.reject_unknown(&["userId", "amount", "orderId"])?;
    let mut rows = vec![RowId::Account(body.user_id()?)];
    rows.extend(body.name("orderId")?.map(RowId::Order));
    let operation = BankOperation {
        rows,
        amount: body.units("amount", MIN_AMOUNT)?,
        transition: PAID,
        caller,
    };

    let result = bank.execute(&operation).await;
    let label = result.as_ref().map_or_else(BankError::code, |_| "applied");
    *bank.deductions.lock().entry(label).or_default() += 1;
    result
}

/// Returns an order. One that was never created has the default values.
pub(super) async fn get_order(bank: &Bank, id: &str) -> Result<Value, BankError> {
    let row = RowId::Order(check_name("the order's name", id)?);
    let order = bank.store.read(&[row]).await?.order;
    Ok(json!(order.unwrap_or_else(|| Order::new(id))))
}

/// Creates an order and returns it. Fails if the id is already taken.
pub(super) async fn create_order(
    bank: &Bank,
    id: &str,
    body: &RequestFields,
    caller: CallerHeaders,
) -> Result<Value, BankError> {
    body.reject_unknown(&["userId", "amount"])?;
    let new_order = Order {
        user_id: body.user_id()?,
        amount: body.units("amount", MIN_AMOUNT)?.unwrap_or(DEFAULT_AMOUNT),
        ..Order::new(&check_name("the order's name", id)?)
    };

    bank.create_order(new_order, caller).await?;
    get_order(bank, id).await
}

/// Changes the status of an order. The default is `completed`.
pub(super) async fn change_order(
    bank: &Bank,
    id: &str,
    body: &RequestFields,
    caller: CallerHeaders,
) -> Result<WriteReceipt, BankError> {
    body.reject_unknown(&["status"])?;
    let operation = BankOperation {
        rows: vec![RowId::Order(check_name("the order's name", id)?)],
        amount: None,
        transition: body.status()?.unwrap_or(COMPLETED),
        caller,
    };

    bank.execute(&operation).await
}
