//! `distlock doctor`: checks whether the store is suitable for locks.

mod trial;

use std::time::{Duration, Instant};

use distlock::{Both, Error, Finding, LockClient, LockKey, Severity};
use serde::Serialize;

use crate::{
    args::commands::Doctor,
    commands::migration,
    failure::{Failure, with_causes},
    output,
    probe::probe_key,
    store::Store,
};

/// The findings about the store's settings and from the trial locks.
#[derive(Debug, Serialize)]
pub(crate) struct Report {
    pub(crate) store: &'static str,
    /// The highest severity among the findings.
    pub(crate) result: Severity,
    pub(crate) findings: Vec<Finding>,
}

/// Prints the report, and returns whether the store passed.
pub(crate) async fn doctor(options: &Doctor, store: &Store) -> Result<bool, Failure> {
    let allowed = store.settings.config.allowed().map(str::to_owned);
    let options = &Doctor {
        strict: options.strict,
        allow: allowed.chain(options.allow.clone()).collect(),
    };
    let store = &store.despite_risks();
    let (client, both) = store.connect_both().await?;
    let rival = store.connect().await?;
    let report = examine(options, &client, &rival, both.as_ref()).await?;
    tokio::join!(client.shutdown(), rival.shutdown());
    output::print(&if store.json {
        serde_json::json!(report).to_string()
    } else {
        format_report(&report)
    })?;
    Ok(report.findings.iter().all(|it| options.accept(it)))
}

impl Doctor {
    fn allows(&self, finding: &Finding) -> bool {
        self.allow.iter().any(|subject| subject == finding.subject)
    }

    fn accept(&self, finding: &Finding) -> bool {
        match finding.severity {
            Severity::Ok | Severity::Note => true,
            Severity::Warning => !self.strict || self.allows(finding),
            _ => false,
        }
    }
}

async fn examine(
    options: &Doctor,
    client: &LockClient,
    rival: &LockClient,
    both: Option<&Both>,
) -> Result<Report, Failure> {
    let mut findings = client.examine().await?;
    for risk in findings
        .iter_mut()
        .filter(|it| it.is_risk && !options.allows(it))
    {
        risk.severity = Severity::Failure;
        risk.meaning += &format!(
            "; clients refuse this store without DISTLOCK_ALLOW={}",
            risk.subject
        );
    }
    if let Some(both) = both {
        findings.extend(migration::obstacle(both).await);
    }
    let key = probe_key()?;
    findings.push(round_trip(client, &key).await.unwrap_or_else(|error| {
        Finding::failure(
            "round trip",
            with_causes(&error),
            "locks in this store cannot currently be inspected",
        )
    }));
    findings.extend(trial::run(client, rival, &key).await);
    Ok(Report {
        store: client.capabilities().store,
        result: findings
            .iter()
            .map(|f| f.severity)
            .max()
            .unwrap_or(Severity::Ok),
        findings,
    })
}

/// Formats each finding as a line, with its consequence on the next line.
fn format_report(report: &Report) -> String {
    let mut table = output::columns();
    for finding in &report.findings {
        let severity = severity(finding.severity);
        table.add_row([severity, finding.subject, &finding.what]);
        if !finding.meaning.is_empty() {
            table.add_row(["", "", &format!("=> {}", finding.meaning)]);
        }
    }
    let count_of = |severity, what| {
        let findings = report.findings.iter();
        let matching = findings.filter(|finding| finding.severity == severity);
        output::count(matching.count(), what)
    };
    format!(
        "{}\n\n{}: {}, {}, {}",
        output::text(&table),
        report.store,
        count_of(Severity::Failure, "failure"),
        count_of(Severity::Warning, "warning"),
        count_of(Severity::Note, "note")
    )
}

fn severity(severity: Severity) -> &'static str {
    match severity {
        Severity::Ok => "ok",
        Severity::Note => "note",
        Severity::Warning => "WARNING",
        _ => "FAILURE",
    }
}

/// Measures how long a request takes.
async fn round_trip(client: &LockClient, key: &LockKey) -> Result<Finding, Error> {
    const REQUESTS: usize = 21;
    const SLOW: Duration = Duration::from_millis(100);
    const TOO_SLOW: Duration = Duration::from_secs(1);
    let mut times = Vec::with_capacity(REQUESTS);
    for _ in 0..REQUESTS {
        let sent = Instant::now();
        client.inspect(key).await?;
        times.push(sent.elapsed());
    }
    times.sort_unstable();
    let (median, longest) = (times[REQUESTS / 2], times[REQUESTS - 1]);
    let what =
        format!("a request takes {median:.1?} (the median of {REQUESTS}), {longest:.1?} at most");
    Ok(if median >= TOO_SLOW {
        let meaning = "there is little time to retry a failed renewal; locks may be lost";
        Finding::warning("round trip", what, meaning)
    } else if longest >= SLOW {
        let meaning = "use a TTL of at least several dozen round trips";
        Finding::note("round trip", what, meaning)
    } else {
        Finding::ok("round trip", what)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn allow_accepts_warnings_but_not_failures() {
        let options = |strict, allow: &[&str]| Doctor {
            strict,
            allow: allow.iter().map(ToString::to_string).collect(),
        };
        let warning = Finding::warning("persistence", "it is unknown", "CONFIG is refused");
        assert!(options(false, &[]).accept(&warning));
        assert!(!options(true, &["eviction"]).accept(&warning));
        assert!(options(true, &["eviction", "persistence"]).accept(&warning));
        let failure =
            Finding::failure("persistence", "the disk is full", "no lock can be acquired");
        assert!(!options(false, &["persistence"]).accept(&failure));
    }
}
