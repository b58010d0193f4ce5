//! Renders the report as an HTML page without scripts.

use maud::{DOCTYPE, Html, html};

use super::{
    charts,
    table::{self, Table},
};
use crate::{Report, record::is_ours};

const STYLE: &str = "
:root { color-scheme: light dark; --text: #222; --page: #fff; --line: #ddd; --ours: #e4f4ee; --quiet: #666 }
@media (prefers-color-scheme: dark) {
  :root { --text: #ddd; --page: #161616; --line: #3c3c3c; --ours: #143a2f; --quiet: #a0a0a0 }
}
body { font: 16px/1.5 system-ui, sans-serif; max-width: 82rem; margin: 2rem auto; padding: 0 1rem; color: var(--text); background: var(--page); overflow-wrap: break-word }
h2 { margin-top: 2.5rem; border-bottom: 1px solid var(--line) }
svg { display: block; max-width: 100%; height: auto; margin: 1rem 0 }
.wide { overflow-x: auto }
table { border-collapse: collapse; font-size: 0.86rem; margin: 0.5rem 0 1rem }
th, td { border: 1px solid var(--line); padding: 0.25rem 0.6rem; text-align: left; white-space: nowrap; vertical-align: top }
.words td, .words th { white-space: normal; min-width: 5rem }
.number { text-align: right; font-variant-numeric: tabular-nums }
tr.ours { background: var(--ours); font-weight: 600 } tr.floor { color: var(--quiet) }
";

pub(super) fn page(report: &Report) -> String {
    let page = html! {
        (DOCTYPE)
        html lang="en" {
            head {
                meta charset="utf-8";
                meta name="viewport" content="width=device-width, initial-scale=1";
                title { "distlock: the stores side by side" }
                style { (Html::from_already_escaped_const(STYLE)) }
            }
            body {
                h1 { "distlock: the stores side by side" }
                p { "Measured " (report.date) " in " (report.took) " s on " (report.machine) "." }
                p { (report.versions.join(" · ")) }
                p {
                    "The baseline, named floor, sends the same requests from the same client library, "
                    "and no more; figures in parentheses are multiples of it. Figures are medians of "
                    "interleaved rounds."
                }
                @for table in table::all(report) {
                    h2 { (table.title) }
                    p { (table.text) }
                    @for &(scenario, metric) in &table.charts { (charts::of_metric(report, scenario, metric)) }
                    (render_table(&table))
                }
            }
        }
    };
    page.into_string()
}

fn render_table(table: &Table) -> Html {
    let class = |row: &[String]| match row.get(1).map(String::as_str) {
        Some(name) if is_ours(name) => "ours",
        Some("floor") => "floor",
        _ => "other",
    };
    let numbers = table::numeric_columns(&table.head, &table.rows);
    let aligned = |column: usize| numbers[column].then_some("number");
    html! {
        div.wide {
            table class=(if table.charts.is_empty() { "words" } else { "figures" }) {
                thead { tr {
                    @for (column, cell) in table.head.iter().enumerate() {
                        th class=[aligned(column)] { (cell) }
                    }
                } }
                tbody {
                    @for row in &table.rows {
                        tr class=(class(row)) {
                            @for (column, cell) in row.iter().enumerate() {
                                td class=[aligned(column)] { (cell) }
                            }
                        }
                    }
                }
            }
        }
    }
}
