//! The HTML pages: the list of articles, and a message page. They need no scripts.

use maud::{DOCTYPE, Html, html};

use crate::stock::Article;

const STYLE: &str = "
    :root { color-scheme: light dark; --line: #8884; --soft: light-dark(#666, #aaa); }
    body { font: 1.1rem/1.5 system-ui, sans-serif; max-width: 34rem; margin: 3rem auto; padding: 0 1rem; }
    table { width: 100%; border-collapse: collapse; }
    td, th { padding: .6rem 0; border-bottom: 1px solid var(--line); text-align: left; }
    :is(td, th):not(:first-child) { text-align: right; font-variant-numeric: tabular-nums; padding-left: 1.5rem; }
    td:last-child { width: 1%; }
    button { font: inherit; padding: .25rem 1rem; }
    footer { margin-top: 2rem; color: var(--soft); font-size: .9rem; }
";

pub(crate) fn index(articles: &[Article], store: &str) -> Html {
    page(html! {
        h1 { "Shop" }
        table {
            tr { th { "Article" } th { "Left" } th {} }
            @for article in articles {
                tr {
                    td { (article.name) }
                    td { (article.left) }
                    td {
                        form method="post" action={ "/buy/" (article.id) } {
                            button disabled[article.left <= 0] { "Buy" }
                        }
                    }
                }
            }
        }
        footer { "The locks are in " (store) ". " a href="/metrics" { "Metrics" } }
    })
}

pub(crate) fn message(text: &str) -> Html {
    page(html! {
        h1 { (text) }
        p { a href="/" { "Back to the shop" } }
    })
}

fn page(body: Html) -> Html {
    html! {
        (DOCTYPE)
        html lang="en" {
            head {
                meta charset="utf-8";
                meta name="viewport" content="width=device-width, initial-scale=1";
                title { "Shop" }
                style { (Html::from_already_escaped_const(STYLE)) }
            }
            body { (body) }
        }
    }
}
