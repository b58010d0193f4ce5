//! Deletes the rows of idle locks and dead waiters. This bounds table size, and is not needed for correctness.

use std::sync::Arc;

use futures_util::future::try_join;
use lock_core::{
    StoreError,
    backend::{SweepRound, instruments},
};

use crate::{
    connection::Connection,
    statements::{Hex, NOW, WRITABLE, join},
};

/// How many rows one step examines.
const STEP: usize = 500;

/// Finds rows with plain reads, which lock nothing, and deletes them by their primary keys.
pub(crate) struct Round(pub(crate) Arc<Connection>);

impl SweepRound for Round {
    async fn step(&mut self, after: String) -> Result<Option<String>, StoreError> {
        let connection = &*self.0;
        let keep_idle = connection.connector.options.settings.keep_idle.as_millis();
        let cutoff = format!("({NOW}-{keep_idle})");
        // Run concurrently to share round trips, because a short-lived process may exit soon.
        let (last, has_more_waiters) = try_join(
            sweep_locks(connection, &after, &cutoff),
            sweep_waiters(connection, &after, &cutoff),
        )
        .await?;
        Ok(if has_more_waiters { Some(after) } else { last })
    }
}

/// Deletes the idle locks in one page. Returns the page's last name, or `None` at the end of the table.
async fn sweep_locks(
    connection: &Connection,
    after: &str,
    cutoff: &str,
) -> Result<Option<String>, StoreError> {
    let locks = &connection.connector.statements.locks;
    // The next token comes from the clock, so the last one must be far behind it.
    let is_idle = format!("permit_limit=0 AND expires<{cutoff} AND token DIV 1000<{cutoff}");
    let page = format!(
        "SELECT name,{is_idle} FROM {locks} WHERE name>{} ORDER BY name LIMIT {STEP}",
        Hex(after)
    );
    let rows = connection.query(page).await?.rows;
    let idle = rows.iter().filter(|row| row.bytes(1) == b"1");
    let names = join(idle.map(|row| Hex(row.bytes(0))), ",");
    if !names.is_empty() {
        let delete =
            format!("DELETE FROM {locks} WHERE name IN ({names}) AND {is_idle} AND {WRITABLE}");
        let deleted = connection.query(delete).await?.count;
        instruments::swept("mysql", deleted);
    }
    Ok(rows.get(STEP - 1).map(|last| last.text(0)))
}

/// Deletes dead waiters at the start of a round. Returns whether there may be more.
async fn sweep_waiters(
    connection: &Connection,
    after: &str,
    cutoff: &str,
) -> Result<bool, StoreError> {
    if !after.is_empty() {
        return Ok(false);
    }
    let waiters = &connection.connector.statements.waiters;
    let is_dead = format!("alive_until<{cutoff}");
    let dead = format!("SELECT name,id FROM {waiters} WHERE {is_dead} LIMIT {STEP}");
    let rows = connection.query(dead).await?.rows;
    if rows.is_empty() {
        return Ok(false);
    }
    let keys = rows
        .iter()
        .map(|row| format!("name={} AND id={}", Hex(row.bytes(0)), Hex(row.bytes(1))));
    let keys = join(keys, " OR ");
    let delete = format!("DELETE FROM {waiters} WHERE ({keys}) AND {is_dead} AND {WRITABLE}");
    Ok(connection.query(delete).await?.count == STEP as u64)
}
