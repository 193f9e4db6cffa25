//! Reads of locks. Those of one turn of the event loop are one transaction, so that the renewals of many holds are few requests.

use std::sync::Arc;

use pawl_lock::{BackendError, backend::ErrorCategory};

use super::{
    RANGE, TXN,
    connection::{Connections, Link},
    errors,
    proto::{Done, Header, Op, RangeRequest, RangeResponse, TxnResponse},
    transaction,
};
use crate::{batcher, batcher::Batcher};

/// The most reads of a transaction. etcd accepts 128 operations by default.
const MAX_JOINED: usize = 128;

type Read = Result<(Option<Header>, RangeResponse), BackendError>;

/// The reads that wait to be sent.
pub(super) struct Reads(Batcher<RangeRequest, Read>);

impl Reads {
    pub(super) const fn new() -> Self {
        Self(Batcher::new(MAX_JOINED))
    }

    /// Reads a range, with the header of the answer. Linearizable.
    pub(super) async fn read(
        &self,
        connections: &Connections,
        link: &Arc<Link>,
        range: RangeRequest,
    ) -> Read {
        let (connections, link) = (connections.clone(), Arc::clone(link));
        let answer = self.0.submit(range, |ranges| async move {
            read_all(&connections, &link, ranges).await
        });
        let missing = || Err(errors::not_understood("etcd did not answer a read"));
        answer.await.unwrap_or_else(missing)
    }
}

async fn read_all(
    connections: &Connections,
    link: &Arc<Link>,
    ranges: Vec<RangeRequest>,
) -> Vec<Read> {
    let count = ranges.len();
    if count > 1 {
        match read_together(connections, link, ranges.clone()).await {
            // Together they can be more than an answer may contain.
            Err(error) if error.category() == ErrorCategory::Protocol => {}
            Err(error) => return batcher::for_each(error, count),
            Ok(answers) => return answers,
        }
    }
    let mut answers = Vec::with_capacity(count);
    for range in ranges {
        let answer: Result<RangeResponse, _> = connections.call_on(link, RANGE, range).await;
        answers.push(answer.map(|answer| (answer.header, answer)));
    }
    answers
}

async fn read_together(
    connections: &Connections,
    link: &Arc<Link>,
    ranges: Vec<RangeRequest>,
) -> Result<Vec<Read>, BackendError> {
    let reads = ranges.into_iter().map(Op::Range).collect();
    let request = transaction(Vec::new(), reads, Vec::new());
    let answer: TxnResponse = connections.call_on(link, TXN, request).await?;
    let read = answer
        .responses
        .into_iter()
        .map(|done| match done.response {
            Some(Done::Range(range)) => Ok((answer.header, range)),
            _ => Err(errors::not_understood("etcd did not answer a read")),
        });
    Ok(read.collect())
}
