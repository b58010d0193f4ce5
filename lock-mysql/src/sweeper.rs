//! Deletes the rows of idle locks and dead waiters. Only the size of the tables depends on it.

use std::{sync::Arc, time::Duration};

use lock_core::{StoreError, backend::jitter};
use metrics::counter;
use tokio::time::sleep;

use crate::{
    connection::Connection,
    statements::{Hex, NOW, Statements, WRITABLE, join},
};

/// How many rows one step examines.
const STEP: usize = 500;
/// The pause between the steps of a round.
const STEP_PAUSE: Duration = Duration::from_millis(20);

pub(crate) async fn run(connection: Arc<Connection>, interval: Duration) {
    loop {
        sleep(interval.mul_f64(0.75) + jitter(interval / 2)).await;
        if let Err(error) = sweep(&connection).await {
            tracing::debug!(%error, "cannot delete idle locks now");
        }
    }
}

/// Finds rows with plain reads, which lock nothing, and deletes them by their primary keys.
async fn sweep(connection: &Connection) -> Result<(), StoreError> {
    let Statements { locks, waiters } = &connection.connector.statements;
    let long_ago = format!(
        "({NOW}-{})",
        connection.connector.options.keep_idle.as_millis()
    );
    // The next token comes from the clock, so the last one must be far behind it.
    let is_idle = format!("permit_limit=0 AND expires<{long_ago} AND token DIV 1000<{long_ago}");
    let mut after = Vec::new();
    loop {
        let page = format!(
            "SELECT name,{is_idle} FROM {locks} WHERE name>{} ORDER BY name LIMIT {STEP}",
            Hex(&after)
        );
        let rows = connection.query(page).await?.rows;
        let idle = rows.iter().filter(|row| row.bytes(1) == b"1");
        let names = join(idle.map(|row| Hex(row.bytes(0))), ",");
        if !names.is_empty() {
            let delete =
                format!("DELETE FROM {locks} WHERE name IN ({names}) AND {is_idle} AND {WRITABLE}");
            let deleted = connection.query(delete).await?.count;
            counter!("distlock_swept_rows_total", "store" => "mysql").increment(deleted);
        }
        match rows.get(STEP - 1) {
            Some(last) => after = last.bytes(0).to_vec(),
            None => break,
        }
        sleep(STEP_PAUSE).await;
    }
    let is_dead = format!("alive_until<{long_ago}");
    loop {
        let dead = format!("SELECT name,id FROM {waiters} WHERE {is_dead} LIMIT {STEP}");
        let rows = connection.query(dead).await?.rows;
        if rows.is_empty() {
            return Ok(());
        }
        let keys = rows
            .iter()
            .map(|row| format!("name={} AND id={}", Hex(row.bytes(0)), Hex(row.bytes(1))));
        let keys = join(keys, " OR ");
        let delete = format!("DELETE FROM {waiters} WHERE ({keys}) AND {is_dead} AND {WRITABLE}");
        if connection.query(delete).await?.count < STEP as u64 {
            return Ok(());
        }
        sleep(STEP_PAUSE).await;
    }
}
