//! Draws groups of horizontal bars, or curves, as SVG.

use super::format::figure;
use crate::bench::scenario::{Kind, View};

/// Blue, orange and grey, which remain distinct with the common kinds of colour blindness.
const COLOURS: [&str; 3] = ["#0072b2", "#e69f00", "#aab4be"];
const WIDTH: f64 = 840.0;
const MARGIN: f64 = 16.0;
/// The space for the figure at the end of the longest bar.
const FIGURE_WIDTH: f64 = 80.0;
const BAR_HEIGHT: f64 = 17.0;
const GROUP_GAP: f64 = 14.0;
/// An upper estimate of a character's mean width.
const CHAR_WIDTH: f64 = 7.2;

/// The values of one line of a view.
pub struct Group {
    pub label: String,
    /// One value for each entry of the legend. `None` draws no bar.
    pub values: Vec<Option<f64>>,
    /// The target for the first bar, drawn as a tick.
    pub target: Option<f64>,
}

impl Group {
    fn max(&self) -> f64 {
        self.values.iter().chain([&self.target]).flatten().copied().fold(f64::MIN_POSITIVE, f64::max)
    }
}

/// Draws a plot with up to three entries in its legend.
pub fn svg(view: &View, legend: &[String], groups: &[Group]) -> String {
    let (mut body, height) = match view.kind {
        Kind::Curves | Kind::LogarithmicCurves => curves(view, groups),
        _ => bars(view, groups),
    };
    let mut x = MARGIN;
    for (index, (name, colour)) in legend.iter().zip(COLOURS).enumerate() {
        if groups.iter().any(|group| group.values[index].is_some()) {
            body += &rect(x, 37.0, 12.0, 12.0, colour);
            body += &text(x + 18.0, 48.0, "start", name);
            x += 38.0 + name.len() as f64 * CHAR_WIDTH;
        }
    }
    if view.targets {
        body += &tick(x + 6.0, 35.0);
        body += &text(x + 14.0, 48.0, "start", "target");
    }
    // The background keeps the text readable on a dark page.
    format!(
        "<svg xmlns='http://www.w3.org/2000/svg' width='{WIDTH}' height='{height}' viewBox='0 0 {WIDTH} {height}' \
         font-family='sans-serif' font-size='13' fill='#1f2328'>\n<title>{0}</title>\n\
         <rect width='100%' height='100%' fill='#fff'/>\n\
         <text x='{MARGIN}' y='24' font-size='15' font-weight='bold'>{0}</text>\n{body}</svg>\n",
        view.title
    )
}

/// Returns the bars and their lower edge.
fn bars(view: &View, groups: &[Group]) -> (String, f64) {
    let longest = groups.iter().map(|group| group.label.chars().count()).max().unwrap_or(0);
    let left = 2.0 * MARGIN + longest as f64 * CHAR_WIDTH;
    let overall_max = groups.iter().map(Group::max).fold(0.0, f64::max);
    let mut svg = String::new();
    let mut y = 66.0;
    for group in groups {
        let max = if view.kind == Kind::SeparateScales { group.max() } else { overall_max };
        let scale = (WIDTH - left - FIGURE_WIDTH) / max;
        let top = y;
        let mut target = group.target.map(|target| left + target * scale);
        for (value, colour) in group.values.iter().zip(COLOURS) {
            let Some(value) = value else { continue };
            let width = (value * scale).max(1.0);
            svg += &rect(left, y, width, BAR_HEIGHT - 2.0, colour);
            let label = figure(*value) + &view.unit;
            let mut x = left + width + 6.0;
            if let Some(target) = target.take() {
                svg += &tick(target, y - 1.0);
                // The figure must not run into the tick.
                if (x - 6.0..x + label.len() as f64 * CHAR_WIDTH).contains(&target) {
                    x = target + 6.0;
                }
            }
            svg += &text(x, y + 12.0, "start", &label);
            y += BAR_HEIGHT;
        }
        svg += &text(MARGIN, top.midpoint(y) + 3.5, "start", &group.label);
        y += GROUP_GAP;
    }
    (svg, y)
}

/// Returns the curves and their lower edge. The horizontal axis is logarithmic.
fn curves(view: &View, groups: &[Group]) -> (String, f64) {
    const LEFT: f64 = 64.0;
    const LENGTH: f64 = 740.0;
    const BOTTOM: f64 = 290.0;
    const HEIGHT: f64 = 220.0;
    let size = |group: &Group| group.label.replace(',', "").parse().map_or(0.0, f64::ln);
    let x = |group| LEFT + LENGTH * position(size(group), groups.iter().map(size));
    let scale = |value: f64| if view.kind == Kind::LogarithmicCurves { value.ln() } else { value };
    let values = view.ticks.iter().copied().chain(groups.iter().map(Group::max)).map(scale);
    let y = |value| BOTTOM - HEIGHT * position(scale(value), values.clone());

    let mut svg = text(LEFT + LENGTH / 2.0, BOTTOM + 40.0, "middle", &view.unit);
    svg.extend(groups.iter().map(|group| text(x(group), BOTTOM + 20.0, "middle", &group.label)));
    for &tick in &view.ticks {
        svg += &rect(LEFT, y(tick), LENGTH, 1.0, "#dde1e5");
        svg += &text(LEFT - 10.0, y(tick) + 4.0, "end", &tick.to_string());
    }
    for (index, colour) in COLOURS.iter().enumerate() {
        let mut points = String::new();
        for (x, y) in groups.iter().filter_map(|group| Some((x(group), y((*group.values.get(index)?)?)))) {
            svg += &format!("<circle cx='{x:.1}' cy='{y:.1}' r='4' fill='{colour}'/>\n");
            points += &format!("{x:.1},{y:.1} ");
        }
        svg += &format!("<polyline points='{points}' fill='none' stroke='{colour}' stroke-width='2'/>\n");
    }
    (svg, BOTTOM + 50.0)
}

/// Returns the position of a value, from 0 for the least of `all` to 1 for the greatest.
fn position(value: f64, all: impl Iterator<Item = f64> + Clone) -> f64 {
    let min = all.clone().fold(f64::MAX, f64::min);
    (value - min) / (all.fold(min, f64::max) - min)
}

fn text(x: f64, y: f64, anchor: &str, text: &str) -> String {
    format!("<text x='{x:.0}' y='{y:.0}' text-anchor='{anchor}'>{text}</text>\n")
}

fn rect(x: f64, y: f64, width: f64, height: f64, colour: &str) -> String {
    format!("<rect x='{x:.0}' y='{y:.0}' width='{width:.0}' height='{height}' fill='{colour}'/>\n")
}

fn tick(x: f64, top: f64) -> String {
    rect(x - 1.0, top, 2.0, BAR_HEIGHT, "#1f2328")
}
