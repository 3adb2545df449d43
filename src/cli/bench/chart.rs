//! Renders `dfs bench --svg`: a bar chart of the first directory's speed relative to the others.

use std::fmt::Write;

use super::results::{Results, Summary};
use super::table::number;

const WIDTH: f64 = 900.0;
/// Horizontal bounds of the plot area. Workload names are to its left, values to its right.
const LEFT: f64 = 140.0;
const RIGHT: f64 = 820.0;
const BAR: f64 = 14.0;
const GAP: f64 = 8.0;
const MARGIN: f64 = 24.0;
const COLORS: &[&str] = &["#4477aa", "#cc6633", "#228833", "#aa3377", "#888822", "#3399bb"];
/// Approximate maximum number of grid lines.
const LINES_MAX: i32 = 10;

/// SVG coordinates `(x, y)`.
type Point = (f64, f64);

/// A logarithmic (base 2) axis for speed ratios.
struct Axis {
    /// The bounds are exponents of two.
    min: i32,
    max: i32,
}

impl Axis {
    fn around(ratios: &[Summary]) -> Self {
        let min = ratios.iter().map(|ratio| ratio.min.log2()).fold(-1.0, f64::min);
        let max = ratios.iter().map(|ratio| ratio.max.log2()).fold(1.0, f64::max);
        Axis { min: min.floor() as i32, max: max.ceil() as i32 }
    }

    fn x(&self, ratio: f64) -> f64 {
        let part = (ratio.log2() - f64::from(self.min)) / f64::from(self.max - self.min);
        LEFT + part * (RIGHT - LEFT)
    }

    /// Returns the exponents that get a grid line. Always includes 0, the ratio 1.
    fn lines(&self) -> impl Iterator<Item = i32> {
        let step = (self.max - self.min) / LINES_MAX + 1;
        (self.min..=self.max).filter(move |power| power % step == 0)
    }
}

/// Draws one bar per workload for each directory except the first. A thin line on each bar shows
/// the range across rounds.
pub(crate) fn svg(results: &Results) -> String {
    let others = 1..results.targets.len();
    let ratios: Vec<Summary> = results
        .workloads
        .iter()
        .flat_map(|result| others.clone().map(|target| result.ratio(target)))
        .collect();
    let axis = Axis::around(&ratios);
    let mut svg = String::new();
    let first = escape(&results.targets[0].path.to_string_lossy());
    let mut y = MARGIN;
    label(&mut svg, (MARGIN, y), "start", &format!("Speed of {first} relative to"));
    for target in others.clone() {
        y += MARGIN;
        let path = escape(&results.targets[target].path.to_string_lossy());
        bar(&mut svg, (MARGIN, y - BAR + 3.0), BAR, color(target));
        label(&mut svg, (MARGIN + BAR + GAP, y), "start", &path);
    }
    let top = y + 2.0 * MARGIN;
    let row = BAR * others.len() as f64 + GAP;
    let bottom = top + row * results.workloads.len() as f64;
    grid(&mut svg, &axis, top, bottom);
    for (result, index) in results.workloads.iter().zip(0u32..) {
        let y = top + GAP / 2.0 + row * f64::from(index);
        label(&mut svg, (LEFT - GAP, y + BAR - 3.0), "end", result.workload.name);
        for (target, bars_above) in others.clone().zip(0u32..) {
            let ratio = result.ratio(target);
            let y = y + BAR * f64::from(bars_above);
            let equal = axis.x(1.0);
            let end = axis.x(ratio.median);
            bar(&mut svg, (equal.min(end), y + 1.0), (equal - end).abs(), color(target));
            let low = axis.x(ratio.min);
            let high = axis.x(ratio.max);
            let middle = y + BAR / 2.0;
            line_between(&mut svg, (low, middle), (high, middle), "#222222");
            label(&mut svg, (RIGHT + GAP, y + BAR - 3.0), "start", &number(ratio.median));
        }
    }
    let height = bottom + 2.0 * MARGIN;
    let note = "Bars show the median of the rounds, thin lines the minimum and maximum.";
    label(&mut svg, (MARGIN, bottom + MARGIN), "start", note);
    format!(
        "<svg xmlns=\"http://www.w3.org/2000/svg\" viewBox=\"0 0 {WIDTH} {height}\" \
         width=\"{WIDTH}\" height=\"{height}\" font-family=\"sans-serif\" font-size=\"13\">\n\
         <rect width=\"100%\" height=\"100%\" fill=\"#ffffff\"/>\n{svg}</svg>\n"
    )
}

fn grid(svg: &mut String, axis: &Axis, top: f64, bottom: f64) {
    for power in axis.lines() {
        let x = axis.x(f64::from(power).exp2());
        let color = if power == 0 { "#222222" } else { "#dddddd" };
        line_between(svg, (x, top), (x, bottom), color);
        let text = match power {
            0 => "equal".to_string(),
            1.. => format!("{}x", 1u64 << power),
            _ => format!("1/{}", 1u64 << -power),
        };
        label(svg, (x, top - GAP), "middle", &text);
    }
}

fn color(target: usize) -> &'static str {
    COLORS[(target - 1) % COLORS.len()]
}

/// `text` must be escaped.
fn label(svg: &mut String, (x, y): Point, anchor: &str, text: &str) {
    let _ = writeln!(svg, "<text x=\"{x:.1}\" y=\"{y:.1}\" text-anchor=\"{anchor}\">{text}</text>");
}

fn bar(svg: &mut String, (x, y): Point, width: f64, color: &str) {
    let height = BAR - 2.0;
    let _ = writeln!(
        svg,
        "<rect x=\"{x:.1}\" y=\"{y:.1}\" width=\"{width:.1}\" height=\"{height}\" \
         fill=\"{color}\"/>"
    );
}

fn line_between(svg: &mut String, from: Point, to: Point, color: &str) {
    let _ = writeln!(
        svg,
        "<line x1=\"{:.1}\" y1=\"{:.1}\" x2=\"{:.1}\" y2=\"{:.1}\" stroke=\"{color}\"/>",
        from.0, from.1, to.0, to.1
    );
}

/// Escapes text for XML. Control characters are legal in paths but not in XML, and become `?`.
fn escape(text: &str) -> String {
    let text: String = text.chars().map(|c| if c.is_control() { '?' } else { c }).collect();
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::bench::results::{Target, WorkloadResult};
    use crate::bench::run::Sample;
    use crate::bench::workloads;

    #[test]
    fn bar_length_matches_ratio() {
        let target = |path: &str| Target { path: path.into(), file_system: "x".into(), also: None };
        let sample = |seconds| vec![Sample { operations: 10, seconds, cpu_seconds: 0.0 }];
        let workload = workloads::find("stat").expect("known workload");
        let results = Results {
            rounds: 1,
            quick: false,
            cold: false,
            cpus: 1,
            background_load: 0.0,
            targets: vec![target("/a"), target("/<b>&\n")],
            workloads: vec![WorkloadResult { workload, samples: vec![sample(1.0), sample(2.0)] }],
            skipped: Vec::new(),
        };
        let svg = svg(&results);
        // The axis goes from 1/2 to 2, so the bar fills its right half.
        assert!(svg.contains("x=\"480.0\"") && svg.contains("width=\"340.0\""), "{svg}");
        assert!(svg.contains("/&lt;b&gt;&amp;?<") && svg.contains(">2.00<"), "{svg}");
    }

    #[test]
    fn wide_axes_have_few_lines() {
        let ratio = Summary { median: 1.0, min: 1e-6, max: 1e6 };
        let lines: Vec<i32> = Axis::around(&[ratio]).lines().collect();
        assert!(lines.contains(&0) && lines.len() <= 12, "{lines:?}");
    }
}
