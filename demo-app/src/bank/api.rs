//! The request handlers.

use std::sync::Arc;

use axum::extract::State;
use axum::http::{StatusCode, header::CONTENT_TYPE};
use axum::response::{IntoResponse, Response};
use serde::Deserialize;
use serde_json::{Value, json};

use super::execute::WriteReceipt;
use super::extract::{JsonBody, Name, NewStatus, Units};
use super::operation::{BankOperation, COMPLETED, CallerHeaders, PAID};
use super::response::{JsonLine, JsonResult};
use super::{Bank, BankRole, metrics, overview, problem::BankError, report};
use crate::store::{Account, DEFAULT_AMOUNT, DEFAULT_BALANCE, DEFAULT_USER_ID, Order, RowId};

type BankState = State<Arc<Bank>>;

#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub(super) struct AccountFields {
    user_id: Option<Name>,
    #[serde(alias = "balance")]
    amount: Option<Units<0>>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub(super) struct PaymentFields {
    user_id: Option<Name>,
    amount: Option<Units<1>>,
    order_id: Option<Name>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub(super) struct OrderFields {
    user_id: Option<Name>,
    amount: Option<Units<1>>,
    status: Option<NewStatus>,
}

fn user_or_default(user_id: Option<Name>) -> String {
    user_id.map_or_else(|| DEFAULT_USER_ID.to_owned(), |Name(name)| name)
}

/// Opens an account, or resets an existing one.
pub(super) async fn open_account(
    bank: BankState,
    JsonBody(body): JsonBody<AccountFields>,
) -> JsonResult {
    let user_id = user_or_default(body.user_id);
    let balance = body.amount.map_or(DEFAULT_BALANCE, |Units(units)| units);

    let account = bank.store.open_account(&user_id, balance).await?;
    Ok(JsonLine(account_json(&account)))
}

/// Returns an account. One that was never opened has the default balance.
pub(super) async fn get_account(bank: BankState, Name(user_id): Name) -> JsonResult {
    let rows = bank.store.read(&[RowId::Account(user_id.clone())]).await?;
    let account = rows.account.unwrap_or_else(|| Account::new(&user_id));
    Ok(JsonLine(account_json(&account)))
}

pub(super) async fn get_default_account(bank: BankState) -> JsonResult {
    get_account(bank, Name(DEFAULT_USER_ID.to_owned())).await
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

/// Withdraws either an amount or the price of a pending order, if the balance covers it. An order
/// and its account are locked and written together.
pub(super) async fn pay(
    bank: BankState,
    caller: CallerHeaders,
    JsonBody(body): JsonBody<PaymentFields>,
) -> JsonResult<WriteReceipt> {
    let mut rows = vec![RowId::Account(user_or_default(body.user_id))];
    rows.extend(body.order_id.map(|Name(id)| RowId::Order(id)));
    let operation = BankOperation {
        rows,
        amount: body.amount.map(|Units(units)| units),
        transition: PAID,
        caller,
    };

    let result = bank.execute(&operation).await;
    let label = result.as_ref().map_or_else(BankError::code, |_| "applied");
    *bank.deductions.lock().entry(label).or_default() += 1;
    result.map(JsonLine)
}

/// Returns an order. One that was never created has the default values.
pub(super) async fn get_order(bank: BankState, Name(id): Name) -> JsonResult {
    let order = bank.store.read(&[RowId::Order(id.clone())]).await?.order;
    Ok(JsonLine(json!(order.unwrap_or_else(|| Order::new(&id)))))
}

/// Creates an order with a random id. If that is taken, the caller gets a 409 and can retry.
pub(super) async fn create_unnamed_order(
    bank: BankState,
    caller: CallerHeaders,
    JsonBody(body): JsonBody<OrderFields>,
) -> Result<Response, BankError> {
    if body.status.is_some() {
        let message = "status: requires an order ID in the path; add one, or omit status";
        return Err(BankError::Invalid(message.to_owned()));
    }

    let id = Name(format!("{:08x}", rand::random::<u32>()));
    create_or_change_order(bank, id, caller, JsonBody(body)).await
}

/// Changes an order if the body has a status. Otherwise creates it, unless the id is taken.
pub(super) async fn create_or_change_order(
    bank: BankState,
    id: Name,
    caller: CallerHeaders,
    JsonBody(body): JsonBody<OrderFields>,
) -> Result<Response, BankError> {
    if body.status.is_some() {
        let receipt = change_order(bank, id, caller, JsonBody(body)).await?;
        return Ok(receipt.into_response());
    }

    let new_order = Order {
        user_id: user_or_default(body.user_id),
        amount: body.amount.map_or(DEFAULT_AMOUNT, |Units(units)| units),
        ..Order::new(&id.0)
    };
    bank.create_order(new_order, caller).await?;
    Ok((StatusCode::CREATED, get_order(bank, id).await?).into_response())
}

/// Changes the status of an order. The default is `completed`.
pub(super) async fn change_order(
    bank: BankState,
    Name(id): Name,
    caller: CallerHeaders,
    JsonBody(body): JsonBody<OrderFields>,
) -> JsonResult<WriteReceipt> {
    if body.user_id.is_some() || body.amount.is_some() {
        let message = "userId and amount cannot be changed; send only status";
        return Err(BankError::Invalid(message.to_owned()));
    }

    let operation = BankOperation {
        rows: vec![RowId::Order(id)],
        amount: None,
        transition: body.status.map_or(COMPLETED, |NewStatus(status)| status),
        caller,
    };
    bank.execute(&operation).await.map(JsonLine)
}

pub(super) async fn status(bank: BankState) -> JsonLine<Value> {
    JsonLine(report::build_report(&bank).await)
}

pub(super) async fn overview(bank: BankState) -> JsonResult {
    Ok(JsonLine(overview::build(&bank).await?))
}

pub(super) async fn timeline(bank: BankState) -> JsonResult {
    Ok(JsonLine(overview::build(&bank).await?["timeline"].take()))
}

pub(super) async fn liveness() -> JsonLine<Value> {
    JsonLine(json!({"status": "ok"}))
}

/// The bank is ready if a query on its store succeeds.
pub(super) async fn readiness(bank: BankState) -> JsonResult {
    bank.store.totals().await?;
    Ok(liveness().await)
}

pub(super) async fn metrics(bank: BankState) -> Result<Response, BankError> {
    let totals = bank.store.totals().await?;
    let deductions = match bank.role {
        BankRole::Replica => metrics::own_deductions(bank.mode, &bank.deductions.lock()),
        BankRole::RacePage { .. } => metrics::all_deductions(&bank.store.summary(0).await?.modes),
    };

    let text = metrics::render(&totals, &deductions)?;
    let media_type = "text/plain; version=0.0.4; charset=utf-8";
    Ok(([(CONTENT_TYPE, media_type)], text).into_response())
}
