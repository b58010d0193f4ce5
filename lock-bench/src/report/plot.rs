//! Plots, mostly with logarithmic axes: line plots as SVG, and dot plots as HTML. The colors suit light and dark pages,
//! and legends are outside the plots.

use maud::{Markup, html};

use super::table::{self, number};
use crate::{Kind, Report, record::BASELINE};

/// A line plot with a marker at each value.
pub(super) struct LinePlot {
    pub(super) title: String,
    pub(super) x_label: &'static str,
    pub(super) y_label: &'static str,
    /// The tick labels of the x axis. If empty, each x value gets a label.
    pub(super) marks: &'static [(f64, &'static str)],
    pub(super) lines: Vec<Line>,
}

/// A line of a [`LinePlot`] plot.
pub(super) struct Line {
    pub(super) name: String,
    pub(super) color: &'static str,
    pub(super) points: Vec<(f64, f64)>,
    /// Error bars: an x value with its lowest and highest y value.
    pub(super) ranges: Vec<(f64, f64, f64)>,
}

/// A dot plot with one row per value.
pub(super) struct DotPlot {
    pub(super) title: String,
    pub(super) unit: &'static str,
    pub(super) dots: Vec<Dot>,
}

/// A row of a [`DotPlot`] plot.
pub(super) struct Dot {
    pub(super) name: String,
    pub(super) color: &'static str,
    pub(super) value: f64,
}

/// The colors of a store's contenders, the same in every plot.
pub(super) struct Colors<'a>(Vec<&'a str>);

impl<'a> Colors<'a> {
    pub(super) fn of(report: &'a Report, store: Kind) -> Self {
        let of = report.records.iter().filter(|one| one.store == store);
        let contenders = table::contenders(of).into_iter();
        Self(contenders.map(|(_, name)| name).collect())
    }

    pub(super) fn names(&self) -> impl Iterator<Item = &'a str> {
        self.0.iter().copied()
    }

    pub(super) fn color(&self, name: &str) -> &'static str {
        let others = self.0.iter().filter(|one| !OURS.contains(one));
        let index = others.take_while(|one| **one != name).count();
        contender_color(name, index)
    }
}

const OURS: [&str; 2] = ["distlock", BASELINE];

/// The color of a contender: fixed for `distlock` and the baseline, and by index for the others of a store.
fn contender_color(name: &str, index: usize) -> &'static str {
    const OTHERS: [&str; 4] = ["#d95f02", "#7f78c8", "#dd3f82", "#ad8024"];
    match name {
        "distlock" => "#00936c",
        "floor" => "#8c8c8c",
        _ => OTHERS[index % OTHERS.len()],
    }
}

/// The color of a store in plots that show only distlock.
pub(super) fn store_color(kind: Kind) -> &'static str {
    match kind {
        Kind::Memory => "#8c8c8c",
        Kind::Sqlite => "#2b87c4",
        Kind::Redis => "#dc3a3b",
        Kind::Postgres => "#7f78c8",
        Kind::Etcd => "#de8a06",
        Kind::Redlock => "#dd3f82",
        Kind::ZooKeeper => "#5a9a2f",
        Kind::MySql => "#9a6b3f",
        Kind::Other => "#14a3a3",
    }
}

/// Maps values to positions on an axis.
pub(super) trait Scale {
    /// Returns the values that get a tick label.
    fn labels(&self) -> Vec<f64>;

    /// Returns the position of `value` on the axis, from 0 to 1.
    fn position(&self, value: f64) -> f64;
}

/// A linear axis from zero, for figures that may be zero.
pub(super) struct LinearAxis {
    step: f64,
    steps: u32,
}

impl LinearAxis {
    pub(super) fn up_to(max: f64) -> Self {
        let max = max.max(1.0);
        let step = steps(max / 5.0)
            .find(|step| *step >= max / 5.0)
            .unwrap_or(max);
        Self {
            step,
            steps: (max / step).ceil() as u32,
        }
    }
}

impl Scale for LinearAxis {
    fn labels(&self) -> Vec<f64> {
        (0..=self.steps).map(|n| f64::from(n) * self.step).collect()
    }

    fn position(&self, value: f64) -> f64 {
        value / self.step / f64::from(self.steps)
    }
}

/// A logarithmic axis that begins and ends at round values, so it has at least two labels.
struct LogAxis {
    low: f64,
    high: f64,
}

impl LogAxis {
    fn of(values: impl Iterator<Item = f64>) -> Self {
        let values: Vec<f64> = values.filter(|value| *value > 0.0).collect();
        let low = values.iter().copied().fold(f64::INFINITY, f64::min);
        let high = values.iter().copied().fold(0.0, f64::max);
        if !low.is_finite() {
            return Self {
                low: 1.0,
                high: 10.0,
            };
        }
        let below = |value: f64| steps(value).rfind(|step| *step <= value * 1.0001);
        let above = |value: f64| steps(value).find(|step| *step >= value * 0.9999);
        let low = below(low).unwrap_or(low);
        Self {
            low,
            high: above(high.max(low * 1.9)).unwrap_or(high),
        }
    }
}

impl Scale for LogAxis {
    /// Returns 1, 2, 5, 10 and so on, or only powers of ten if that would be more than seven labels.
    fn labels(&self) -> Vec<f64> {
        let tens = self.low.log10().floor() as i32..=self.high.log10().ceil() as i32;
        let all = |factors: &'static [f64]| {
            let values = tens
                .clone()
                .flat_map(move |ten| factors.iter().map(move |factor| factor * 10f64.powi(ten)));
            let is_in_range = |value: &f64| (self.low * 0.999..=self.high * 1.001).contains(value);
            values.filter(is_in_range).collect::<Vec<f64>>()
        };
        let labels = all(&[1.0, 2.0, 5.0]);
        if labels.len() > 7 {
            all(&[1.0])
        } else {
            labels
        }
    }

    fn position(&self, value: f64) -> f64 {
        ((value / self.low).ln() / (self.high / self.low).ln()).clamp(0.0, 1.0)
    }
}

/// Returns the round values (1, 2 or 5 times a power of ten) near `value`.
fn steps(value: f64) -> impl DoubleEndedIterator<Item = f64> {
    let ten = 10f64.powi(value.log10().floor() as i32);
    [0.5, 1.0, 2.0, 5.0, 10.0, 20.0]
        .into_iter()
        .map(move |factor| factor * ten)
}

/// The size of a line plot, and its left margin for labels.
#[derive(Clone, Copy)]
pub(super) struct Frame {
    pub(super) width: f64,
    pub(super) height: f64,
    pub(super) left: f64,
}

const RIGHT: f64 = 28.0;
const TOP: f64 = 10.0;
const BOTTOM: f64 = 46.0;

impl Frame {
    /// The x coordinate of a position from 0 to 1.
    pub(super) fn x(self, position: f64) -> f64 {
        self.left + position * (self.width - self.left - RIGHT)
    }

    /// The y coordinate of a position from 0 to 1.
    pub(super) fn y(self, position: f64) -> f64 {
        self.height - BOTTOM - position * (self.height - TOP - BOTTOM)
    }
}

impl LinePlot {
    pub(super) fn draw(&self) -> Markup {
        const FRAME: Frame = Frame {
            width: 480.0,
            height: 290.0,
            left: 80.0,
        };
        let points = self.lines.iter().flat_map(|line| &line.points);
        let y_axis = LogAxis::of(points.map(|(_, y)| *y));
        html! {
            figure {
                figcaption { b { (self.title) } ", " (self.y_label) }
                svg role="img" viewBox={ "0 0 " (FRAME.width) " " (FRAME.height) } {
                    (self.chart(FRAME, &y_axis))
                }
                ul.legend {
                    @for line in &self.lines {
                        li { i style={ "background:" (line.color) } {} (line.name) }
                    }
                }
            }
        }
    }

    /// The SVG elements of the grid, its labels and the lines.
    pub(super) fn chart(&self, frame: Frame, y_axis: &impl Scale) -> Markup {
        let points = || self.lines.iter().flat_map(|line| &line.points);
        let (low, high) = points().fold((f64::INFINITY, 0.0), |(low, high), (x, _)| {
            (f64::min(low, *x), f64::max(high, *x))
        });
        // A single value still needs an axis of some length.
        let x_axis = LogAxis {
            low,
            high: high.max(low * 1.001),
        };
        let x = |value| frame.x(x_axis.position(value));
        let y = |value| frame.y(y_axis.position(value));
        let (left, right, top, bottom) = (frame.x(0.0), frame.x(1.0), frame.y(1.0), frame.y(0.0));
        let mut marks: Vec<(f64, String)> = match self.marks {
            [] => points().map(|(x, _)| (*x, number(*x))).collect(),
            marks => marks.iter().map(|(x, text)| (*x, (*text).into())).collect(),
        };
        marks.retain(|(value, _)| (low..=high).contains(value));
        marks.sort_by(|one, other| one.0.total_cmp(&other.0));
        marks.dedup();
        let path = |line: &Line| {
            let points = line.points.iter();
            let points =
                points.map(|(x_value, y_value)| format!("{:.1},{:.1}", x(*x_value), y(*y_value)));
            points.collect::<Vec<_>>().join(" ")
        };
        html! {
            @for value in y_axis.labels() {
                line.grid x1=(left) x2=(right) y1=(y(value)) y2=(y(value)) {}
                text x=(left - 8.0) y=(y(value) + 4.0) text-anchor="end" { (number(value)) }
            }
            @for (value, text) in &marks {
                line.grid x1=(x(*value)) x2=(x(*value)) y1=(top) y2=(bottom) {}
                text x=(x(*value)) y=(bottom + 17.0) text-anchor="middle" { (text) }
            }
            text x=(frame.x(0.5)) y=(frame.height - 8.0) text-anchor="middle" { (self.x_label) }
            @for line in &self.lines {
                polyline points=(path(line)) fill="none" stroke=(line.color)
                    stroke-width=(if line.name == "distlock" { 3 } else { 2 }) {}
                @for (at, low, high) in &line.ranges {
                    path d={ "M" (x(*at)) " " (y(*low)) "V" (y(*high)) } stroke=(line.color) stroke-width="2" {}
                }
                @for (x_value, y_value) in &line.points {
                    circle cx=(x(*x_value)) cy=(y(*y_value)) r="3.5" fill=(line.color) {}
                }
            }
        }
    }
}

impl DotPlot {
    pub(super) fn draw(&self) -> Markup {
        let axis = LogAxis::of(self.dots.iter().map(|dot| dot.value));
        let left = |value| format!("left:{:.1}%", axis.position(value) * 100.0);
        html! {
            figure {
                figcaption { b { (self.title) } ", " (self.unit) }
                div.dots {
                    @for dot in &self.dots {
                        span { (dot.name) }
                        span.track {
                            @for value in axis.labels() { i.grid style=(left(value)) {} }
                            i.dot style={ (left(dot.value)) ";background:" (dot.color) } {}
                        }
                        span.number { (number(dot.value)) }
                    }
                    span {}
                    span.axis {
                        @for value in axis.labels() { span style=(left(value)) { (number(value)) } }
                    }
                    span {}
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn linear_axis_starts_at_zero_and_ends_at_label() {
        let axis = LinearAxis::up_to(163.0);
        assert_eq!(axis.labels(), [0.0, 50.0, 100.0, 150.0, 200.0]);
        assert_eq!(
            [0.0, 50.0, 200.0].map(|it| axis.position(it)),
            [0.0, 0.25, 1.0]
        );
        assert_eq!(LinearAxis::up_to(0.0).position(0.0), 0.0);
    }

    #[test]
    fn log_axis_has_at_least_two_labels() {
        for values in [
            &[3.0][..],
            &[2.0, 2.0],
            &[4.1, 4.8],
            &[0.15, 9.0],
            &[0.02, 7e6],
            &[],
        ] {
            let axis = LogAxis::of(values.iter().copied());
            let labels = axis.labels();
            assert!((2..=9).contains(&labels.len()), "{values:?}: {labels:?}");
            for value in values {
                assert!((axis.low..=axis.high).contains(value), "{values:?}");
            }
        }
    }
}
