//! Draws line charts as SVG: a grid of panels, each with a logarithmic x axis and a linear y axis.

use maud::{Html, html};

use super::table::number;

/// The layout, in pixels.
const PANEL_WIDTH: f64 = 300.0;
const PLOT_HEIGHT: f64 = 190.0;
const LEFT: f64 = 40.0;
const RIGHT: f64 = 28.0;
const TOP: f64 = 10.0;
const BOTTOM: f64 = 46.0;
const DIGIT_WIDTH: f64 = 7.0;
/// The height of a title, and of a line of a legend.
const LINE: f64 = 18.0;

const COLUMNS: usize = 3;
const DASHES: &str = "5 4";

/// The image has no background. This gray has a contrast above 4:1 on both white and black, so it suits any color
/// scheme. The class keeps the rules from applying to the other images of a page.
const STYLE: &str = ".lines text { font-family: sans-serif; font-size: 13px; fill: #7a7a7a } \
    .grid { stroke: #7a7a7a; stroke-opacity: 0.3 }";

/// A titled grid of panels.
pub(super) struct LineChart {
    pub(super) title: String,
    pub(super) x_label: &'static str,
    /// Formats the label of an x value; `None` omits it.
    pub(super) x_tick: fn(f64) -> Option<String>,
    /// Whether all panels have the same y axis.
    pub(super) shares_y_axis: bool,
    pub(super) panels: Vec<Panel>,
}

/// One plot with its legend.
pub(super) struct Panel {
    pub(super) title: &'static str,
    pub(super) lines: Vec<Line>,
    pub(super) level: Option<Level>,
}

/// A line with a marker at each point.
pub(super) struct Line {
    pub(super) name: String,
    pub(super) color: &'static str,
    pub(super) points: Vec<Point>,
}

/// A value with the ends of its error bar. `x` must be positive.
pub(super) struct Point {
    pub(super) x: f64,
    pub(super) y: f64,
    pub(super) low: f64,
    pub(super) high: f64,
}

/// A dashed horizontal line.
pub(super) struct Level {
    pub(super) name: &'static str,
    pub(super) color: &'static str,
    pub(super) y: f64,
}

impl LineChart {
    /// Draws an image that can stand alone or be part of an HTML page.
    pub(super) fn svg(&self) -> Html {
        let (mut placed, mut height) = (Vec::new(), 2.0 * LINE);
        for row in self.panels.chunks(COLUMNS) {
            for (column, panel) in row.iter().enumerate() {
                placed.push((panel, column as f64 * PANEL_WIDTH, height));
            }
            height += row.iter().map(Panel::height).fold(0.0, f64::max);
        }
        let width = self.panels.len().clamp(2, COLUMNS) as f64 * PANEL_WIDTH;
        let highest = self.panels.iter().map(Panel::highest).fold(0.0, f64::max);
        html! {
            svg xmlns="http://www.w3.org/2000/svg" class="lines" role="img" width=(width) height=(height)
                viewBox={ "0 0 " (width) " " (height) } {
                style { (STYLE) }
                title { (self.title) }
                text x=(LEFT) y=(LINE) font-weight="bold" { (self.title) }
                @for (panel, x, y) in placed {
                    @let y_axis = LinearAxis::up_to(if self.shares_y_axis { highest } else { panel.highest() });
                    g transform={ "translate(" (x) " " (y) ")" } { (self.draw_panel(panel, y_axis)) }
                }
            }
        }
    }

    fn draw_panel(&self, panel: &Panel, y_axis: LinearAxis) -> Html {
        let axes = Axes::new(panel, y_axis);
        let (left, right) = (axes.left, PANEL_WIDTH - RIGHT);
        let bottom = PLOT_HEIGHT - BOTTOM;
        html! {
            text x=(left) y=(LINE - 4.0) font-weight="bold" { (panel.title) }
            g transform={ "translate(0 " (LINE) ")" } {
                @for value in axes.y_axis.labels() {
                    @let y = axes.y(value);
                    line.grid x1=(left) x2=(right) y1=(y) y2=(y) {}
                    text x=(left - 8.0) y=(y + 4.0) text-anchor="end" { (number(value)) }
                }
                @for &value in &axes.x_values {
                    @if let Some(label) = (self.x_tick)(value) {
                        @let x = axes.x(value);
                        line.grid x1=(x) x2=(x) y1=(TOP) y2=(bottom) {}
                        text x=(x) y=(bottom + 17.0) text-anchor="middle" { (label) }
                    }
                }
                text x=(left.midpoint(right)) y=(PLOT_HEIGHT - 8.0) text-anchor="middle" { (self.x_label) }
                @for line in &panel.lines { (line.draw(&axes)) }
                @if let Some(level) = &panel.level {
                    @let y = axes.y(level.y);
                    line x1=(left) x2=(right) y1=(y) y2=(y) stroke=(level.color) stroke-dasharray=(DASHES) {}
                }
                @for (row, (name, color, dashes)) in panel.legend().enumerate() {
                    @let y = PLOT_HEIGHT + (row as f64 + 0.5) * LINE;
                    line x1=(left) x2=(left + 23.0) y1=(y) y2=(y) stroke=(color)
                        stroke-width=(if dashes.is_some() { 1 } else { 3 }) stroke-dasharray=[dashes] {}
                    text x=(left + 30.0) y=(y + 4.0) { (name) }
                }
            }
        }
    }
}

impl Panel {
    fn points(&self) -> impl Iterator<Item = &Point> {
        self.lines.iter().flat_map(|line| &line.points)
    }

    fn highest(&self) -> f64 {
        let level = self.level.iter().map(|level| level.y);
        let highs = self.points().map(|point| point.high);
        highs.chain(level).fold(0.0, f64::max)
    }

    /// The name, color and dashes of each line.
    fn legend(&self) -> impl Iterator<Item = (&str, &'static str, Option<&'static str>)> {
        let (lines, level) = (self.lines.iter(), self.level.iter());
        let solid = lines.map(|line| (line.name.as_str(), line.color, None));
        solid.chain(level.map(|level| (level.name, level.color, Some(DASHES))))
    }

    fn height(&self) -> f64 {
        PLOT_HEIGHT + (self.legend().count() + 2) as f64 * LINE
    }
}

impl Line {
    fn draw(&self, axes: &Axes) -> Html {
        let corner = |point: &Point| format!("{:.1},{:.1}", axes.x(point.x), axes.y(point.y));
        let corners = Vec::from_iter(self.points.iter().map(corner));
        html! {
            polyline points=(corners.join(" ")) fill="none" stroke=(self.color)
                stroke-width=(if self.name == "distlock" { 3 } else { 2 }) {}
            @for point in &self.points {
                path d={ "M" (axes.x(point.x)) " " (axes.y(point.low)) "V" (axes.y(point.high)) }
                    stroke=(self.color) stroke-width="2" {}
            }
            @for point in &self.points {
                circle cx=(axes.x(point.x)) cy=(axes.y(point.y)) r="3.5" fill=(self.color) {}
            }
        }
    }
}

/// Maps the values of a panel to its pixels.
struct Axes {
    /// The distinct x values, in ascending order.
    x_values: Vec<f64>,
    y_axis: LinearAxis,
    /// The margin for the labels of the y axis.
    left: f64,
}

impl Axes {
    fn new(panel: &Panel, y_axis: LinearAxis) -> Self {
        let mut x_values = Vec::from_iter(panel.points().map(|point| point.x));
        x_values.sort_by(f64::total_cmp);
        x_values.dedup();
        let label_width = |value| number(value).len() as f64 * DIGIT_WIDTH + 12.0;
        let left = y_axis.labels().map(label_width).fold(LEFT, f64::max);
        Self {
            x_values,
            y_axis,
            left,
        }
    }

    fn x(&self, value: f64) -> f64 {
        let position = match self.x_values[..] {
            [low, .., high] => (value / low).ln() / (high / low).ln(),
            _ => 0.0,
        };
        self.left + position * (PANEL_WIDTH - self.left - RIGHT)
    }

    fn y(&self, value: f64) -> f64 {
        PLOT_HEIGHT - BOTTOM - self.y_axis.position(value) * (PLOT_HEIGHT - TOP - BOTTOM)
    }
}

/// A linear axis from zero, so that a collapse of throughput is visible.
struct LinearAxis {
    step: f64,
    steps: u32,
}

impl LinearAxis {
    /// Chooses at most five steps of 1, 2 or 5 times a power of ten.
    fn up_to(max: f64) -> Self {
        let max = max.max(1.0);
        let power = 10f64.powi((max / 5.0).log10().floor() as i32);
        let mut round_steps = [1.0, 2.0, 5.0, 10.0]
            .map(|factor| factor * power)
            .into_iter();
        let step = round_steps.find(|step| *step >= max / 5.0).unwrap_or(max);
        Self {
            step,
            steps: (max / step).ceil() as u32,
        }
    }

    fn labels(&self) -> impl Iterator<Item = f64> {
        (0..=self.steps).map(|n| f64::from(n) * self.step)
    }

    /// Returns the position of `value`, from 0 to 1.
    fn position(&self, value: f64) -> f64 {
        value / self.step / f64::from(self.steps)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn linear_axis_starts_at_zero_and_ends_at_label() {
        let axis = LinearAxis::up_to(163.0);
        assert_eq!(
            Vec::from_iter(axis.labels()),
            [0.0, 50.0, 100.0, 150.0, 200.0]
        );
        assert_eq!(
            [0.0, 50.0, 200.0].map(|it| axis.position(it)),
            [0.0, 0.25, 1.0]
        );
        assert_eq!(LinearAxis::up_to(0.0).position(0.0), 0.0);
    }
}
