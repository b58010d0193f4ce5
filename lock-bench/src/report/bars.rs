//! Draws bar charts as SVG.

use maud::{Html, html};

use crate::Record;

/// The layout, in pixels.
const MARGIN: f64 = 12.0;
const LABEL_WIDTH: f64 = 150.0;
const PANEL_WIDTH: f64 = 330.0;
const LONGEST_BAR: f64 = 260.0;
const HEADER_HEIGHT: f64 = 56.0;
const ROW_HEIGHT: f64 = 38.0;
const FOOTER_HEIGHT: f64 = 34.0;

const INK: &str = "#1f2328";

/// Horizontal bars in panels that share their rows. A bar shows a record's median, and a line the range of its rounds.
#[derive(Clone, Debug)]
pub struct BarChart<'a> {
    /// The title and subtitle of each panel.
    pub panels: Vec<(String, String)>,
    /// The rows, from the top.
    pub rows: Vec<BarRow<'a>>,
    /// The text below the bars.
    pub legend: &'a str,
    /// Formats the value beside a bar.
    pub number: fn(f64) -> String,
}

/// A row of a [`BarChart`].
#[derive(Clone, Debug)]
pub struct BarRow<'a> {
    /// The label.
    pub name: String,
    /// A smaller second line of the label.
    pub note: &'a str,
    /// The record for each panel, if it was measured.
    pub records: Vec<Option<&'a Record>>,
}

impl BarChart<'_> {
    /// Draws an image that can stand alone or be part of an HTML page.
    pub fn svg(&self) -> String {
        let width = LABEL_WIDTH + PANEL_WIDTH * self.panels.len() as f64;
        let height = HEADER_HEIGHT + ROW_HEIGHT * self.rows.len() as f64 + FOOTER_HEIGHT;
        let image = html! {
            svg xmlns="http://www.w3.org/2000/svg" viewBox={ "0 0 " (width) " " (height) } width=(width) height=(height)
                font-family="sans-serif" font-size="13" fill=(INK) {
                rect width=(width) height=(height) fill="white" {}
                @for (index, row) in self.rows.iter().enumerate() {
                    (heading(MARGIN, middle(index) - 2.0, &row.name))
                    (note(MARGIN, middle(index) + 12.0, row.note))
                }
                @for panel in 0..self.panels.len() { (self.draw_panel(panel)) }
                (note(MARGIN, height - MARGIN, self.legend))
            }
        };
        image.into_string()
    }

    fn draw_panel(&self, panel: usize) -> Html {
        let (title, subtitle) = &self.panels[panel];
        let left = LABEL_WIDTH + PANEL_WIDTH * panel as f64;
        let records = self.rows.iter().map(|row| *row.records.get(panel)?);
        let highest = records.clone().flatten().map(|record| record.high);
        let scale = LONGEST_BAR / highest.fold(1.0, f64::max);
        let pixels = |value: f64| format!("{value:.1}");
        html! {
            (heading(left, 26.0, title))
            (note(left, 43.0, subtitle))
            @for (index, record) in records.enumerate() {
                @if let Some(record) = record {
                    @let y = middle(index);
                    @let (low, high) = (left + record.low * scale, left + record.high * scale);
                    rect x=(left) y=(y - 10.0) width=(pixels(record.median * scale)) height="20" fill="#6ea8dc" {}
                    path d={ "M" (pixels(low)) " " (y) "H" (pixels(high)) } stroke=(INK) {}
                    text x=(pixels(high + 6.0)) y=(y + 4.5) { ((self.number)(record.median)) }
                }
            }
        }
    }
}

/// The y coordinate of a row's center.
fn middle(row: usize) -> f64 {
    HEADER_HEIGHT + ROW_HEIGHT * (row as f64 + 0.5)
}

fn heading(x: f64, y: f64, text: &str) -> Html {
    html! { text x=(x) y=(y) font-weight="bold" { (text) } }
}

fn note(x: f64, y: f64, text: &str) -> Html {
    html! { text x=(x) y=(y) font-size="11" fill="#59636e" { (text) } }
}
