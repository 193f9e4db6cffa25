//! Lists the keys of a Cluster, one primary after another.
//!
//! A key whose hash slot moves to a primary that was already scanned would be missed. So a list
//! fails if the slot map has changed since its first page. Its cursor is `MAP INDEX [CURSOR]`: the
//! fingerprint of that map, a primary's position among the addresses, and the cursor of its scan.

use std::sync::Arc;

use pawl_lock::{BackendError, backend::KeyPage};

use super::RedisClusterBackend;
use crate::redis::{RedisBackend, reply::split_fields};

impl RedisClusterBackend {
    /// Returns the page at `cursor`. `list` reads the page of one primary at a cursor of its own.
    pub(super) async fn list_primaries<T, F>(
        &self,
        cursor: Option<&str>,
        list: impl FnOnce(Arc<RedisBackend>, Option<String>) -> F,
    ) -> Result<KeyPage<T>, BackendError>
    where
        F: Future<Output = Result<KeyPage<T>, BackendError>>,
    {
        if cursor.is_none() {
            self.refresh_map_now().await?;
        }
        let (fingerprint, primaries) = self.layout();
        let first_cursor = format!("{fingerprint} 0");

        let [expected, index, scan_cursor] = split_fields(cursor.unwrap_or(&first_cursor));
        let index = index.parse::<usize>().ok();
        let index = index.filter(|index| expected == fingerprint && *index < primaries.len());
        let index = index.ok_or_else(BackendError::stale_cursor)?;

        let scan_cursor = (!scan_cursor.is_empty()).then(|| scan_cursor.to_owned());
        let page = list(Arc::clone(&primaries[index]), scan_cursor).await?;

        let next_cursor = match page.next_cursor {
            Some(next) => Some(format!("{fingerprint} {index} {next}")),
            None if index + 1 < primaries.len() => Some(format!("{fingerprint} {}", index + 1)),
            None => {
                self.refresh_map_now().await?;
                if self.layout().0 != fingerprint {
                    return Err(BackendError::stale_cursor());
                }
                None
            }
        };
        Ok(KeyPage {
            next_cursor,
            ..page
        })
    }

    /// Refreshes the slot map, however recent it is. Fails if a primary could not be scanned.
    async fn refresh_map_now(&self) -> Result<(), BackendError> {
        *self.last_refresh.lock().await = None;
        self.refresh_map().await?;
        self.check_hosts()
    }

    /// Returns the fingerprint of the slot map, and its primaries in the order of their addresses.
    fn layout(&self) -> (String, Vec<Arc<RedisBackend>>) {
        let map = self.map.lock();
        let mut nodes: Vec<_> = map.nodes().iter().collect();
        nodes.sort_by_key(|(address, _)| *address);

        let primaries = nodes.into_iter().map(|(_, node)| Arc::clone(node));
        (map.fingerprint().to_string(), primaries.collect())
    }
}
