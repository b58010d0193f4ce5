//! The plot of the `rush` scenario: a panel for each store, all with the same axes.

use maud::{Markup, html};

use super::{
    plot::{Colors, Frame, Line, LinePlot, LinearAxis, Scale},
    table,
};
use crate::{Kind, Metric, Record, Report, Scenario, plan::CALM};

const COLUMNS: usize = 3;
const FRAME: Frame = Frame {
    width: 300.0,
    height: 190.0,
    left: 40.0,
};
/// The height of a title, and of a line of a legend.
const LINE: f64 = 18.0;
const DASHES: &str = "5 4";
const TITLE: &str = "Sales a second: one lock, 5 ms of work, buyers wait up to 1 s";

/// The image has no background. This gray has a contrast above 4:1 on both white and black, so it suits any color
/// scheme.
const IMAGE_STYLE: &str = "text { font-family: sans-serif; font-size: 13px; fill: #7a7a7a } \
    .grid { stroke: #7a7a7a; stroke-opacity: 0.3 }";

/// The plot as a standalone file.
pub(super) fn image(report: &Report) -> String {
    let (panels, width, height) = panels(report);
    let image = html! {
        svg xmlns="http://www.w3.org/2000/svg" role="img" width=(width) height=(height)
            viewBox={ "0 0 " (width) " " (height) } {
            style { (IMAGE_STYLE) }
            (panels)
        }
    };
    image.into_string()
}

/// Renders the plot for embedding in the HTML report, which provides the styles.
pub(super) fn inline(report: &Report) -> Markup {
    let (panels, width, height) = panels(report);
    html! {
        svg role="img" style={ "max-width:" (width * 1.2) "px" } viewBox={ "0 0 " (width) " " (height) } {
            (panels)
        }
    }
}

/// The title and all panels, with their width and height.
fn panels(report: &Report) -> (Markup, f64, f64) {
    let y_axis = LinearAxis::up_to(sales(report).map(|one| one.high).fold(0.0, f64::max));
    let stores = report.stores().into_iter();
    let panels: Vec<_> = stores
        .filter_map(|store| Panel::of(report, store))
        .collect();
    let (mut placed, mut height) = (Vec::new(), 2.0 * LINE);
    for row in panels.chunks(COLUMNS) {
        for (column, panel) in row.iter().enumerate() {
            placed.push((panel, column as f64 * FRAME.width, height));
        }
        height += row.iter().map(Panel::height).fold(0.0, f64::max);
    }
    let markup = html! {
        title { (TITLE) }
        text x=(FRAME.left) y=(LINE) font-weight="bold" { (TITLE) }
        @for (panel, x, y) in placed {
            g transform={ "translate(" (x) " " (y) ")" } { (panel.draw(&y_axis)) }
        }
    };
    (
        markup,
        panels.len().clamp(2, COLUMNS) as f64 * FRAME.width,
        height,
    )
}

fn sales(report: &Report) -> impl Iterator<Item = &Record> {
    let records = report.records.iter();
    records.filter(|one| (one.scenario, one.metric) == (Scenario::Rush, Metric::SalesPerSecond))
}

/// The contenders of one store.
struct Panel {
    plot: LinePlot,
    /// distlock's sales rate without overload, and the color of its line.
    calm: Option<(f64, &'static str)>,
}

impl Panel {
    fn of(report: &Report, store: Kind) -> Option<Self> {
        let colors = Colors::of(report, store);
        let of =
            |name| sales(report).filter(move |one| one.store == store && one.contender == name);
        let lines = colors.names().map(|name| {
            let rushes = || of(name).filter(|one| one.tasks != CALM);
            Line {
                name: name.to_owned(),
                color: colors.color(name),
                points: Vec::from_iter(rushes().map(|one| (one.tasks as f64, one.median))),
                ranges: Vec::from_iter(rushes().map(|one| (one.tasks as f64, one.low, one.high))),
            }
        });
        let plot = LinePlot {
            title: table::store(store).to_owned(),
            x_label: "arrivals a second",
            y_label: "sales a second",
            marks: &[],
            lines: lines.filter(|line| !line.points.is_empty()).collect(),
        };
        let calm = of("distlock").find(|one| one.tasks == CALM);
        let calm = calm.map(|one| (one.median, colors.color("distlock")));
        (!plot.lines.is_empty()).then_some(Self { plot, calm })
    }

    /// The name, color and dashes of each line.
    fn legend(&self) -> impl Iterator<Item = (&str, &'static str, Option<&'static str>)> {
        let lines = self.plot.lines.iter();
        let calm = self
            .calm
            .map(|(_, color)| ("distlock, calm (8 buyers)", color, Some(DASHES)));
        lines
            .map(|line| (line.name.as_str(), line.color, None))
            .chain(calm)
    }

    fn height(&self) -> f64 {
        FRAME.height + (self.legend().count() + 2) as f64 * LINE
    }

    fn draw(&self, y_axis: &LinearAxis) -> Markup {
        let left = FRAME.left;
        html! {
            text x=(left) y=(LINE - 4.0) font-weight="bold" { (self.plot.title) }
            g transform={ "translate(0 " (LINE) ")" } {
                (self.plot.chart(FRAME, y_axis))
                @if let Some((calm, color)) = self.calm {
                    @let y = FRAME.y(y_axis.position(calm));
                    line x1=(left) x2=(FRAME.x(1.0)) y1=(y) y2=(y) stroke=(color) stroke-dasharray=(DASHES) {}
                }
                @for (row, (name, color, dashes)) in self.legend().enumerate() {
                    @let y = FRAME.height + (row as f64 + 0.5) * LINE;
                    line x1=(left) x2=(left + 23.0) y1=(y) y2=(y) stroke=(color)
                        stroke-width=(if dashes.is_some() { 1 } else { 3 }) stroke-dasharray=[dashes] {}
                    text x=(left + 30.0) y=(y + 4.0) { (name) }
                }
            }
        }
    }
}
