//! The page as HTML. It also works without scripts.

use distlock::{GroupInfo, Holder, LockInfo, LockKey};
use maud::{DOCTYPE, Html, html};

use super::Snapshot;
use crate::{
    observe::PAGE,
    output::{member, members, name, requested_mode, rounded},
};

const STYLE: &str = "
    :root { color-scheme: light dark; --line: #8884; --soft: light-dark(#666, #aaa); }
    body { font: 1rem/1.5 system-ui, sans-serif; max-width: 75rem; margin: 1.5rem auto; padding: 0 1rem; }
    h1 { font-size: 1.3rem; } h1 small { font-weight: normal; overflow-wrap: anywhere; }
    dl { display: flex; gap: .5rem 2rem; flex-wrap: wrap; margin: 1rem 0; }
    dt { color: var(--soft); font-size: .85rem; } dd { margin: 0; font-size: 1.6rem; font-variant-numeric: tabular-nums; }
    table { width: 100%; border-collapse: collapse; }
    th { text-align: left; font-size: .85rem; color: var(--soft); font-weight: normal; }
    th, td { padding: .35rem .6rem .35rem 0; border-bottom: 1px solid var(--line); vertical-align: top; }
    .n { text-align: right; font-variant-numeric: tabular-nums; white-space: nowrap; }
    td { overflow-wrap: anywhere; } .key { font-family: ui-monospace, monospace; min-width: 8rem; max-width: 22rem; } button { white-space: nowrap; }
    ol, ul { margin: 0; padding-left: 1.4rem; } .trouble { background: #c223; padding: .5rem .8rem; border-left: .3rem solid #c22; }
    #stale:not([hidden]) ~ main { opacity: .5; }
    small { color: var(--soft); } footer { margin: 2rem 0; color: var(--soft); font-size: .85rem; }
    /* Where the table is too wide, each lock is a paragraph. */
    @media (max-width: 66rem) {
        thead { display: none; } tr { display: block; padding: .6rem 0; border-bottom: 1px solid var(--line); }
        td { display: block; padding: 0; border: 0; } .key { font-weight: bold; max-width: none; }
        td.n { display: inline-block; margin-right: 1rem; } .n::before, ol::before { color: var(--soft); font-size: .85rem; }
        .n:nth-child(3)::before { content: 'held for '; } .n:nth-child(4)::before { content: 'lease left '; }
        ol::before { content: 'waiting, in order'; margin-left: -1.4rem; }
    }
";

pub(super) fn index(snapshot: &Snapshot, store: &str, may_release: bool) -> Html {
    // Without scripts, the page reloads itself.
    let reload = html! { noscript { meta http-equiv="refresh" content="2"; } };
    page(
        reload,
        html! {
            h1 { "Locks " small { "in " (store) } }
            @if may_release {
                // This form opens the confirmation page, which asks for the secret.
                form id="release" action="/release" {}
            }
            p #stale .trouble role="alert" hidden {
                "No connection to " code { "distlock serve" } ". These are the locks as of " time {} "."
            }
            main { (live_section(snapshot, may_release)) }
            footer { a href="/metrics" { "Metrics" } " · " a href="/healthz" { "Health" } }
            script src="/live.js" {}
        },
    )
}

/// Renders the part of the page that is updated live.
pub(super) fn live_section(snapshot: &Snapshot, may_release: bool) -> Html {
    let locks = &snapshot.view.locks;
    let held = locks.iter().filter(|info| info.holder.is_some()).count();
    let waiting: usize = locks.iter().map(|info| info.waiters.len()).sum();
    html! {
        @if let Some(last_error) = &snapshot.last_error {
            p.trouble { "As of " (rounded(snapshot.at.elapsed())) " ago: " (last_error) }
        }
        dl {
            div { dt { "held" } dd { (held) } }
            div { dt { "waiting" } dd { (waiting) } }
            div { dt { "grants per second" } dd { (format!("{:.1}", snapshot.view.rates.grants)) } }
            div { dt { "losses since the start" } dd { (snapshot.view.rates.losses) } }
        }
        @if locks.is_empty() { p { "No locks." } } @else {
            table {
                thead {
                    tr {
                        th { "Lock" } th { "Holder" } th.n { "Held for" } th.n { "Lease left" }
                        th { "Waiters, in order" }
                        @if may_release { th {} }
                    }
                }
                tbody { @for info in locks.iter().take(PAGE) {
                    (row(info, snapshot.view.groups.get(&info.key), may_release))
                } }
            }
        }
        @if locks.len() > PAGE { p { "And " (locks.len() - PAGE) " more." } }
    }
}

fn row(info: &LockInfo, group: Option<&GroupInfo>, may_release: bool) -> Html {
    html! {
        tr data-key=(info.key) {
            td.key { (name(&info.key)) }
            @match &info.holder {
                Some(holder) => {
                    td {
                        @match group {
                            Some(group) => {
                                (members(group))
                                ul { @for one in &group.members { li { (member(one, group)) } } }
                            }
                            None => { (holder.asker) br; }
                        }
                        small {
                            "token " (holder.token)
                            @if holder.holds > 1 { ", hold count " (holder.holds) }
                        }
                        @if let Some(reason) = &holder.revocation { br; "asked to release: " (reason) }
                    }
                    td.n { (rounded(holder.held_for)) }
                    td.n { (rounded(holder.remaining)) }
                }
                None => { td colspan="3" { "reserved for the first waiter" } }
            }
            td {
                @if !info.waiters.is_empty() {
                    ol { @for (place, waiter) in info.waiters.iter().enumerate() {
                        li {
                            (waiter.asker) ", for " span.n { (rounded(waiter.waiting_for)) }
                            @if let Some(other) = group.and_then(|group| group.waiters.get(place)) {
                                ", " (requested_mode(other.mode))
                            }
                        }
                    } }
                }
            }
            @if may_release {
                td {
                    @if let Some(holder) = &info.holder {
                        button form="release" name="grant" value={ (holder.token) " " (info.key) } { "Release" }
                    }
                }
            }
        }
    }
}

/// Renders the confirmation page for a forced release. Its form posts `grant` back.
pub(super) fn confirm_release(key: &LockKey, holder: &Holder, grant: &str) -> Html {
    page(
        html! {},
        html! {
            h1 { "Release lock " (name(key)) "?" }
            p {
                (holder.asker) " has held it for " (rounded(holder.held_for)) ". Another process can acquire it immediately; "
                "the holder finds out at its next renewal, and " code { "distlock run" } " then terminates its command."
            }
            form method="post" action="/release" {
                input type="hidden" name="grant" value=(grant);
                label { "Secret: " input type="password" name="secret" required autofocus; } " "
                button { "Release lock " (name(key)) }
            }
            p { a href="/" { "Back to the locks" } }
        },
    )
}

pub(super) fn message(text: &str) -> Html {
    page(
        html! {},
        html! {
            h1 { (text) }
            p { a href="/" { "Back to the locks" } }
        },
    )
}

fn page(head: Html, body: Html) -> Html {
    html! {
        (DOCTYPE)
        html lang="en" {
            head {
                meta charset="utf-8";
                meta name="viewport" content="width=device-width, initial-scale=1";
                title { "Locks" }
                (head)
                style { (Html::from_already_escaped_const(STYLE)) }
            }
            body { (body) }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, Instant};

    use distlock::Mode;

    use super::*;
    use crate::observe::{
        View,
        tests::{group, lock},
    };

    #[test]
    fn live_section_shows_over_1000_locks_and_escapes_html() {
        let names = (0..1000).map(|n| format!("k{n}")).chain(["new".to_owned()]);
        let mut locks: Vec<_> = names
            .map(|name| lock(&name, 7, Duration::from_secs(9)))
            .collect();
        if let Some(holder) = &mut locks[0].holder {
            holder.revocation = Some("<b>deploy</b>".into());
        }
        let view = View {
            locks,
            ..View::default()
        };
        let snapshot = Snapshot {
            view,
            at: Instant::now(),
            last_error: None,
        };
        let page = live_section(&snapshot, false).into_string();
        assert!(page.contains(">new<") && !page.contains("more."));
        assert!(page.contains("asked to release: &lt;b&gt;deploy"));
    }

    #[test]
    fn row_shows_members_and_waiter_modes() {
        let info = lock("prices", 7, Duration::from_secs(9));
        let group = group(
            &[("alice", Mode::READ), ("bob", Mode::READ)],
            Mode::Exclusive,
        );
        let row = row(&info, Some(&group), false).into_string();
        for part in [
            "2 readers",
            "alice (host, pid 7), reads, for 1s, lease left 9s",
            "bob (host",
            "waiter (host, pid 7), for <span class=\"n\">1s</span>, to write",
        ] {
            assert!(row.contains(part), "{part} in {row}");
        }
    }
}
