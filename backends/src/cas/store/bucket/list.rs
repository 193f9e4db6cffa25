//! Lists a scope's objects in the order of their paths. A cursor is the last path of a page.

use futures::{StreamExt as _, TryStreamExt as _, stream};
use object_store::{list::PaginatedListOptions, path::Path};
use pawl_lock::{
    BackendError,
    backend::{ErrorCategory, status_reasons},
};

use super::BucketStore;
use crate::cas::store::{RecordName, RecordPage, StoredRecord};

impl BucketStore {
    /// Lists at most `size` objects, and reads `concurrency` of them at a time.
    pub(super) async fn list_records(
        &self,
        cursor: Option<String>,
        size: usize,
        concurrency: usize,
    ) -> Result<RecordPage, BackendError> {
        let (paths, has_more) = self.list_paths(cursor.as_deref(), size).await?;

        let next_cursor = paths.last().filter(|_| has_more).map(Path::to_string);
        if has_more && next_cursor <= cursor {
            return Err(self.ignored_cursor_error());
        }

        let records = stream::iter(paths)
            .map(|path| self.get_named_record(path))
            .buffer_unordered(concurrency)
            .try_collect::<Vec<_>>()
            .await?;
        Ok(RecordPage {
            records: records.into_iter().flatten().collect(),
            next_cursor,
        })
    }

    /// Returns at most `size` paths that follow `after`, and whether there may be more. If so, it
    /// returns at least one.
    async fn list_paths(
        &self,
        after: Option<&str>,
        size: usize,
    ) -> Result<(Vec<Path>, bool), BackendError> {
        let store = self.client.object_store()?;
        let prefix = format!("{}/", self.scope_path);
        let mut options = PaginatedListOptions {
            offset: after.map(String::from),
            max_keys: Some(size),
            ..PaginatedListOptions::default()
        };

        loop {
            let result = store.list_paginated(Some(&prefix), options.clone()).await;
            let Some(listing) = self.none_on_conflict(result)? else {
                return Ok((Vec::new(), false));
            };

            let objects = listing.result.objects;
            let next_token = listing.page_token.filter(|token| !token.is_empty());
            if !objects.is_empty() || next_token.is_none() {
                let has_more = next_token.is_some() || objects.len() > size;
                let paths = objects.into_iter().map(|object| object.location);
                return Ok((paths.take(size).collect(), has_more));
            }

            // A response may be empty although objects follow.
            if next_token == options.page_token {
                return Err(self.ignored_cursor_error());
            }
            options.page_token = next_token;
        }
    }

    /// Reads an object. Returns `None` unless it is a lock or a heartbeat of the scope.
    async fn get_named_record(
        &self,
        path: Path,
    ) -> Result<Option<(RecordName, StoredRecord)>, BackendError> {
        Ok(self.get_object(&path).await?.and_then(|stored| {
            let scope = &self.client.config.scope;
            let name = RecordName::from_short_name(scope, path.filename()?, &stored.value)?;
            Some((name, stored))
        }))
    }

    fn ignored_cursor_error(&self) -> BackendError {
        let message = format!(
            "cannot list all objects of {}: its server ignores where a listing should start \
             (start-after or startFrom), and repeats the same page; upgrade the server",
            self.client.config.url
        );
        BackendError::not_applied(ErrorCategory::Config, message)
            .with_reason(status_reasons::UNEXPECTED_RESPONSE)
    }
}
