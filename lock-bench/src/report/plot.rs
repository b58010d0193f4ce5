//! Plots, mostly with logarithmic axes: lines as SVG, and rows of dots as HTML. Their colors suit a light and a
//! dark page, and a legend is outside the plot.

use maud::{Markup, html};

use super::table::{self, number};
use crate::{Kind, Report, record::FLOOR};

/// Lines with a dot at each value.
pub(super) struct Lines {
    pub(super) title: String,
    pub(super) across: &'static str,
    pub(super) up: &'static str,
    /// Labels of the x axis. Without any, each value has one.
    pub(super) marks: &'static [(f64, &'static str)],
    pub(super) lines: Vec<Line>,
}

/// A line of a [`Lines`] plot.
pub(super) struct Line {
    pub(super) name: String,
    pub(super) color: &'static str,
    pub(super) points: Vec<(f64, f64)>,
}

/// A row with a dot for each value.
pub(super) struct Dots {
    pub(super) title: String,
    pub(super) unit: &'static str,
    pub(super) dots: Vec<Dot>,
}

/// A row of a [`Dots`] plot.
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
        of_contender(name, index)
    }
}

const OURS: [&str; 2] = ["distlock", FLOOR];

/// The color of a contender: fixed for `distlock` and the baseline, and by index for the others of a store.
fn of_contender(name: &str, index: usize) -> &'static str {
    const OTHERS: [&str; 4] = ["#d95f02", "#7f78c8", "#dd3f82", "#ad8024"];
    match name {
        "distlock" => "#00936c",
        "floor" => "#8c8c8c",
        _ => OTHERS[index % OTHERS.len()],
    }
}

/// The color of a store in plots that show only distlock.
pub(super) fn of_store(kind: Kind) -> &'static str {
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
    /// The values with a label.
    fn labels(&self) -> Vec<f64>;

    /// Where a value is, from 0 to 1.
    fn place(&self, value: f64) -> f64;
}

/// A linear axis from zero, for figures that may be zero.
pub(super) struct Linear {
    step: f64,
    steps: u32,
}

impl Linear {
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

impl Scale for Linear {
    fn labels(&self) -> Vec<f64> {
        (0..=self.steps).map(|n| f64::from(n) * self.step).collect()
    }

    fn place(&self, value: f64) -> f64 {
        value / self.step / f64::from(self.steps)
    }
}

/// A logarithmic axis that begins and ends at one of its steps, so it has two labels at least.
struct Axis {
    low: f64,
    high: f64,
}

impl Axis {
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

impl Scale for Axis {
    /// The values with a label: 1, 2, 5, 10 and so on, or only powers of ten if these are many.
    fn labels(&self) -> Vec<f64> {
        let tens = self.low.log10().floor() as i32..=self.high.log10().ceil() as i32;
        let all = |factors: &'static [f64]| {
            let values = tens
                .clone()
                .flat_map(move |ten| factors.iter().map(move |factor| factor * 10f64.powi(ten)));
            let is_on_it = |value: &f64| (self.low * 0.999..=self.high * 1.001).contains(value);
            values.filter(is_on_it).collect::<Vec<f64>>()
        };
        let labels = all(&[1.0, 2.0, 5.0]);
        if labels.len() > 7 {
            all(&[1.0])
        } else {
            labels
        }
    }

    fn place(&self, value: f64) -> f64 {
        ((value / self.low).ln() / (self.high / self.low).ln()).clamp(0.0, 1.0)
    }
}

/// The steps of an axis around a value.
fn steps(value: f64) -> impl DoubleEndedIterator<Item = f64> {
    let ten = 10f64.powi(value.log10().floor() as i32);
    [0.5, 1.0, 2.0, 5.0, 10.0, 20.0]
        .into_iter()
        .map(move |factor| factor * ten)
}

/// The size of a plot of lines, and the room for the labels on its left.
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
    pub(super) fn x(self, place: f64) -> f64 {
        self.left + place * (self.width - self.left - RIGHT)
    }

    /// The y coordinate of a position from 0 to 1.
    pub(super) fn y(self, place: f64) -> f64 {
        self.height - BOTTOM - place * (self.height - TOP - BOTTOM)
    }
}

impl Lines {
    pub(super) fn draw(&self) -> Markup {
        const FRAME: Frame = Frame {
            width: 480.0,
            height: 290.0,
            left: 80.0,
        };
        let points = self.lines.iter().flat_map(|line| &line.points);
        let up = Axis::of(points.map(|(_, y)| *y));
        html! {
            figure {
                figcaption { b { (self.title) } ", " (self.up) }
                svg role="img" viewBox={ "0 0 " (FRAME.width) " " (FRAME.height) } {
                    (self.chart(FRAME, &up))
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
    pub(super) fn chart(&self, frame: Frame, up: &impl Scale) -> Markup {
        let points = || self.lines.iter().flat_map(|line| &line.points);
        let (low, high) = points().fold((f64::INFINITY, 0.0), |(low, high), (x, _)| {
            (f64::min(low, *x), f64::max(high, *x))
        });
        // A single value still needs an axis of some length.
        let across = Axis {
            low,
            high: high.max(low * 1.001),
        };
        let x = |value| frame.x(across.place(value));
        let y = |value| frame.y(up.place(value));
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
            let points = points.map(|(across, up)| format!("{:.1},{:.1}", x(*across), y(*up)));
            points.collect::<Vec<_>>().join(" ")
        };
        html! {
            @for value in up.labels() {
                line.grid x1=(left) x2=(right) y1=(y(value)) y2=(y(value)) {}
                text x=(left - 8.0) y=(y(value) + 4.0) text-anchor="end" { (number(value)) }
            }
            @for (value, text) in &marks {
                line.grid x1=(x(*value)) x2=(x(*value)) y1=(top) y2=(bottom) {}
                text x=(x(*value)) y=(bottom + 17.0) text-anchor="middle" { (text) }
            }
            text x=(frame.x(0.5)) y=(frame.height - 8.0) text-anchor="middle" { (self.across) }
            @for line in &self.lines {
                polyline points=(path(line)) fill="none" stroke=(line.color)
                    stroke-width=(if line.name == "distlock" { 3 } else { 2 }) {}
                @for (across, up) in &line.points {
                    circle cx=(x(*across)) cy=(y(*up)) r="3.5" fill=(line.color) {}
                }
            }
        }
    }
}

impl Dots {
    pub(super) fn draw(&self) -> Markup {
        let axis = Axis::of(self.dots.iter().map(|dot| dot.value));
        let left = |value| format!("left:{:.1}%", axis.place(value) * 100.0);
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
    fn a_linear_axis_starts_at_zero_and_ends_at_a_label() {
        let axis = Linear::up_to(163.0);
        assert_eq!(axis.labels(), [0.0, 50.0, 100.0, 150.0, 200.0]);
        assert_eq!(
            [0.0, 50.0, 200.0].map(|it| axis.place(it)),
            [0.0, 0.25, 1.0]
        );
        assert_eq!(Linear::up_to(0.0).place(0.0), 0.0);
    }

    #[test]
    fn every_axis_has_two_labels_at_least() {
        for values in [
            &[3.0][..],
            &[2.0, 2.0],
            &[4.1, 4.8],
            &[0.15, 9.0],
            &[0.02, 7e6],
            &[],
        ] {
            let axis = Axis::of(values.iter().copied());
            let labels = axis.labels();
            assert!((2..=9).contains(&labels.len()), "{values:?}: {labels:?}");
            for value in values {
                assert!((axis.low..=axis.high).contains(value), "{values:?}");
            }
        }
    }
}
