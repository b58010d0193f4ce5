//! The statements that send a batch of requests to the function `distlock_run`.

use std::sync::Arc;

use sqlx::{Row, postgres::PgRow};

use super::{
    Connector, Query, Session, commit, latch,
    request::{Answer, Columns, Reply, Request},
    uncontended::Uncontended,
};
use crate::schema::{self, Names};

/// The statements of a session. `$1` to `$11` are the arguments of the function, `$12` allows a deferred commit, and
/// `$13` asks for a split one.
pub(super) struct Statements {
    /// Waits for the latches of all requests.
    waiting: Arc<str>,
    /// Turns a request whose latch is taken into a release of the empty key, which no lock has.
    skipping: Arc<str>,
    uncontended: Option<Uncontended>,
}

impl Statements {
    pub(super) fn new(names: &Names, version: i32, is_pooled: bool) -> Self {
        let function = schema::run(version);
        let defers = format!(
            "$12 AND bool_and(answer <> 'granted') OVER () AND {} AND NOT EXISTS (
                SELECT FROM unnest($3::text[], $4::text[], $5::uuid[]) request (operation, key, owner)
                WHERE request.operation = 'release' AND {})",
            commit::HAS_NO_STANDBY,
            commit::has_long_lease("request.key", "request.owner")
        );
        let columns = commit::columns(&defers, "$13");
        let waiting = format!(
            "SELECT run.*, false AS is_skipped, {columns}
            FROM {function}({}, $2, $3, $4, $5, $6, $7, $8, $9, $10, $11) run",
            latch::after_all("$4", "$1")
        );
        let skipping = format!(
            "SELECT run.*, ($4::text[])[run.ordinality] = ANY (latches.taken) AS is_skipped, {columns}
            FROM (SELECT ARRAY(SELECT key FROM unnest($4::text[]) key WHERE CASE WHEN key <> '' THEN NOT {} END) AS taken
                OFFSET 0) latches
            CROSS JOIN {function}($1, $2,
                CASE WHEN latches.taken = '{{}}' THEN $3 ELSE ARRAY(
                    SELECT CASE WHEN key = ANY (latches.taken) THEN 'release' ELSE operation END
                    FROM unnest($3::text[], $4::text[]) request (operation, key)) END,
                CASE WHEN latches.taken = '{{}}' THEN $4 ELSE ARRAY(
                    SELECT CASE WHEN key = ANY (latches.taken) THEN '' ELSE key END FROM unnest($4::text[]) key) END,
                $5, $6, $7, $8, $9, $10, $11) WITH ORDINALITY run",
            latch::try_one("key")
        );
        Self {
            waiting: names.sql(&waiting),
            skipping: names.sql(&skipping),
            // Behind a pooler, it would be planned for each request, which costs more than it saves.
            uncontended: (!is_pooled).then(|| Uncontended::new(names, function)),
        }
    }
}

impl Session {
    /// Sends a batch that is sorted by key, and returns the replies in the order of the requests.
    pub(crate) async fn send(
        &mut self,
        connector: &Connector,
        requests: &[&Request],
        may_notify: bool,
    ) -> Result<Vec<Reply>, sqlx::Error> {
        let may_defer =
            connector.may_defer_commits && requests.iter().all(|it| commit::may_defer(it));
        let read = |row: &PgRow, request| Reply::read(row, request, connector.min_ttl);
        if let ([request], Some(uncontended)) = (requests, &self.statements.uncontended)
            && !self.is_contended()
            && let Some(query) = uncontended.query(connector, request, may_notify, may_defer)
        {
            let row = self.write(|_| query).await?.pop();
            let row = row.ok_or(sqlx::Error::RowNotFound)?;
            return Ok(vec![
                match Uncontended::answer(&row, request, connector.min_ttl)? {
                    Some(answer) => Reply::new(answer),
                    None => read(&row, request)?,
                },
            ]);
        }
        let mut columns = Columns::default();
        for request in requests {
            columns.push(request, connector.min_ttl);
        }
        let is_first = |key: &&str| key.is_empty() || *key == columns.keys[0];
        // A renewal must not lose round trips.
        let is_renewal = |request: &&Request| matches!(request, Request::Renew(_));
        let waits = !(self.is_near || self.is_contended())
            || columns.keys.iter().all(is_first)
            || requests.iter().any(is_renewal);
        let sql = if waits {
            &self.statements.waiting
        } else {
            &self.statements.skipping
        };
        let query = Query::new(sql.clone())
            .bind(connector.process)
            .bind(may_notify)
            .bind(columns.operations)
            .bind(columns.keys)
            .bind(columns.owners)
            .bind(columns.holds)
            .bind(columns.ttls)
            .bind(columns.labels)
            .bind(columns.hosts)
            .bind(columns.pids)
            .bind(columns.alone)
            .bind(may_defer);
        let rows = self.write(|splits| query.bind(splits)).await?;
        if rows.len() != requests.len() {
            return Err(sqlx::Error::Protocol(format!(
                "received {} replies to {} requests",
                rows.len(),
                requests.len()
            )));
        }
        let reply = |(row, request): (&PgRow, _)| {
            if row.try_get("is_skipped")? {
                return Ok(Reply::new(Answer::Skipped));
            }
            read(row, request)
        };
        rows.iter()
            .zip(requests.iter().copied())
            .map(reply)
            .collect()
    }
}
