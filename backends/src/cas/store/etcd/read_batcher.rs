//! Batches reads. All reads from one turn of the event loop are sent as one transaction, so that
//! renewing many holds takes few requests.

use std::sync::Arc;

use pawl_lock::{BackendError, backend::ErrorCategory};

use super::{
    RANGE_METHOD, TXN_METHOD,
    connection::{EtcdConnectionManager, OpenEtcdConnection},
    errors,
    proto::{Op, OpResponse, RangeRequest, RangeResponse, ResponseHeader, TxnResponse},
    transaction,
};
use crate::batcher::{self, Batcher};

/// The maximum number of reads in one transaction. By default, etcd accepts 128 operations per
/// transaction.
pub(super) const MAX_BATCH_SIZE: usize = 128;

type ReadResult = Result<(Option<ResponseHeader>, RangeResponse), BackendError>;

/// Collects the reads that are waiting to be sent.
pub(super) struct ReadBatcher(Batcher<RangeRequest, ReadResult>);

impl ReadBatcher {
    pub(super) const fn new() -> Self {
        Self(Batcher::new(MAX_BATCH_SIZE))
    }

    /// Performs a linearizable read of a range, and returns it along with the response's header.
    pub(super) async fn read(
        &self,
        connections: &EtcdConnectionManager,
        connection: &Arc<OpenEtcdConnection>,
        range: RangeRequest,
    ) -> ReadResult {
        let connections = connections.clone();
        let connection = Arc::clone(connection);

        let pending = self.0.submit(range, |ranges| async move {
            read_batch(&connections, &connection, ranges).await
        });
        let missing = || Err(errors::protocol_error("etcd did not respond to a read"));
        pending.await.unwrap_or_else(missing)
    }
}

/// Reads all ranges, in one transaction if possible, and returns one result for each.
async fn read_batch(
    connections: &EtcdConnectionManager,
    connection: &Arc<OpenEtcdConnection>,
    ranges: Vec<RangeRequest>,
) -> Vec<ReadResult> {
    let count = ranges.len();
    if count > 1 {
        match read_in_transaction(connections, connection, ranges.clone()).await {
            // A batch that includes a page may exceed the size limit, so fall back to single reads.
            Err(error) if error.category() == ErrorCategory::Protocol => {}
            Err(error) => return batcher::repeat_error(error, count),
            Ok(results) => return results,
        }
    }

    let mut results = Vec::with_capacity(count);
    for range in ranges {
        let result: Result<RangeResponse, _> = connections
            .call_unary(connection, RANGE_METHOD, range)
            .await;
        results.push(result.map(|response| (response.header, response)));
    }
    results
}

async fn read_in_transaction(
    connections: &EtcdConnectionManager,
    connection: &Arc<OpenEtcdConnection>,
    ranges: Vec<RangeRequest>,
) -> Result<Vec<ReadResult>, BackendError> {
    let reads = ranges.into_iter().map(Op::Range).collect();
    let request = transaction(Vec::new(), reads, Vec::new());
    let response: TxnResponse = connections
        .call_unary(connection, TXN_METHOD, request)
        .await?;

    let results = response.responses.into_iter().map(|op| match op.response {
        Some(OpResponse::Range(range)) => Ok((response.header, range)),
        _ => Err(errors::protocol_error("etcd did not respond to a read")),
    });
    Ok(results.collect())
}
