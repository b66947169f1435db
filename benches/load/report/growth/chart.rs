//! Draws a line chart as SVG. The x axis is logarithmic, and the y axis is linear from zero.

use std::fmt::Write;

use anyhow::Result;

use crate::harness::format::grouped;
use crate::report::Spread;

pub struct Chart {
    pub title: &'static str,
    /// The label of the x axis.
    pub axis: &'static str,
    /// The x values in ascending order. Each gets a tick label.
    pub values: Vec<u64>,
    pub curves: Vec<Curve>,
}

pub struct Curve {
    pub name: &'static str,
    /// One entry per x value. The line skips missing ones.
    pub spreads: Vec<Option<Spread>>,
}

impl Chart {
    /// Appends the chart to `svg`, unless it has no data.
    pub fn draw(&self, svg: &mut String) -> Result<()> {
        let spreads = self.curves.iter().flat_map(|c| c.spreads.iter().flatten());
        let highest = spreads.map(|spread| spread.max).fold(0.0, f64::max);
        if highest <= 0.0 {
            return Ok(());
        }
        let x_axis = XAxis::of(&self.values);
        let y_axis = YAxis::covering(highest);
        writeln!(
            svg,
            "<svg viewBox=\"0 0 {WIDTH} {HEIGHT}\" role=\"img\" aria-label=\"{} by {}\">",
            self.title, self.axis
        )?;
        text(svg, "title", 0.0, TITLE_Y, self.title)?;
        for step in 0..=y_axis.steps {
            let value = f64::from(step) * y_axis.step;
            let y = y_axis.y(value);
            writeln!(
                svg,
                "<line class=\"grid\" x1=\"{LEFT}\" x2=\"{RIGHT}\" y1=\"{y:.1}\" y2=\"{y:.1}\"/>"
            )?;
            let label = y_axis.label(value);
            text(svg, "right", LEFT - GAP, y + TEXT_DROP, &label)?;
        }
        for &value in &self.values {
            let x = x_axis.x(value);
            text(svg, "middle", x, TICKS_Y, &grouped(value))?;
        }
        let middle = f64::midpoint(LEFT, RIGHT);
        text(svg, "middle", middle, AXIS_Y, self.axis)?;
        for (nth, curve) in self.curves.iter().enumerate() {
            let class = format!("curve{nth}");
            self.draw_curve(svg, curve, &class, &x_axis, &y_axis)?;
            if self.curves.len() > 1 {
                let x = RIGHT - NAME_WIDTH * (self.curves.len() - 1 - nth) as f64;
                text(svg, &format!("right {class}"), x, TITLE_Y, curve.name)?;
            }
        }
        writeln!(svg, "</svg>")?;
        Ok(())
    }

    fn draw_curve(
        &self,
        svg: &mut String,
        curve: &Curve,
        class: &str,
        x_axis: &XAxis,
        y_axis: &YAxis,
    ) -> Result<()> {
        let mut path = String::new();
        let mut marks = String::new();
        for (&value, spread) in self.values.iter().zip(&curve.spreads) {
            let Some(spread) = spread else { continue };
            let x = x_axis.x(value);
            let y = y_axis.y(spread.median);
            let low = y_axis.y(spread.min);
            let high = y_axis.y(spread.max);
            write!(path, "{x:.1},{y:.1} ")?;
            writeln!(
                marks,
                "<line class=\"{class}\" x1=\"{x:.1}\" x2=\"{x:.1}\" y1=\"{low:.1}\" y2=\"{high:.1}\"/>\
                 <circle class=\"{class}\" cx=\"{x:.1}\" cy=\"{y:.1}\" r=\"{DOT}\">\
                 <title>{}, {}: {:.2} ({:.2}-{:.2})</title></circle>",
                grouped(value),
                curve.name,
                spread.median,
                spread.min,
                spread.max
            )?;
        }
        let path = path.trim_end();
        writeln!(svg, "<polyline class=\"{class}\" points=\"{path}\"/>")?;
        svg.push_str(&marks);
        Ok(())
    }
}

/// Maps values to horizontal positions on a logarithmic scale.
struct XAxis {
    /// The logarithm that stands in for zero: one decade below the smallest positive value.
    zero: f64,
    first: f64,
    last: f64,
}

impl XAxis {
    fn of(values: &[u64]) -> Self {
        let smallest = values.iter().copied().find(|&value| value > 0);
        let zero = (smallest.unwrap_or(1) as f64).log10() - 1.0;
        let log = |value: Option<&u64>| value.map_or(zero, |&value| log(value, zero));
        Self { zero, first: log(values.first()), last: log(values.last()) }
    }

    fn x(&self, value: u64) -> f64 {
        // Avoid dividing by zero if there is only one value.
        let width = (self.last - self.first).max(f64::MIN_POSITIVE);
        let fraction = (log(value, self.zero) - self.first) / width;
        LEFT + INSET + fraction * (RIGHT - LEFT - 2.0 * INSET)
    }
}

fn log(value: u64, zero: f64) -> f64 {
    if value == 0 { zero } else { (value as f64).log10() }
}

/// Maps values to vertical positions. Grid lines are at round steps from zero, and the last is at or above the maximum.
struct YAxis {
    step: f64,
    steps: u32,
    unit: f64,
    unit_name: &'static str,
}

impl YAxis {
    fn covering(highest: f64) -> Self {
        let smallest = highest / f64::from(STEPS_MAX);
        let decade = 10_f64.powf(smallest.log10().floor());
        let mut round = [1.0, 2.0, 5.0].into_iter().map(|digit| digit * decade);
        let step = round.find(|&step| step >= smallest).unwrap_or(10.0 * decade);
        let (unit, unit_name) = match highest {
            1e6.. => (1e6, " M"),
            1e4.. => (1e3, " k"),
            _ => (1.0, ""),
        };
        Self { step, steps: (highest / step).ceil() as u32, unit, unit_name }
    }

    fn y(&self, value: f64) -> f64 {
        BOTTOM - value / (self.step * f64::from(self.steps)) * (BOTTOM - TOP)
    }

    fn label(&self, value: f64) -> String {
        if value == 0.0 {
            return "0".to_owned();
        }
        let digits = (-(self.step / self.unit).log10().floor()).max(0.0) as usize;
        format!("{:.digits$}{}", value / self.unit, self.unit_name)
    }
}

fn text(svg: &mut String, class: &str, x: f64, y: f64, content: &str) -> Result<()> {
    writeln!(svg, "<text class=\"{class}\" x=\"{x:.1}\" y=\"{y:.1}\">{content}</text>")?;
    Ok(())
}

const WIDTH: f64 = 460.0;
const HEIGHT: f64 = 240.0;
/// The edges of the plot.
const LEFT: f64 = 46.0;
const RIGHT: f64 = 450.0;
const TOP: f64 = 30.0;
const BOTTOM: f64 = 194.0;
/// Margin before the first and after the last x value, for their labels.
const INSET: f64 = 28.0;
const TITLE_Y: f64 = 14.0;
const TICKS_Y: f64 = 210.0;
const AXIS_Y: f64 = 230.0;
const GAP: f64 = 6.0;
/// Distance from the vertical center of a label to its baseline.
const TEXT_DROP: f64 = 4.0;
/// Width of one legend entry.
const NAME_WIDTH: f64 = 46.0;
const DOT: f64 = 3.0;
/// Maximum number of grid lines above zero.
const STEPS_MAX: u32 = 5;
