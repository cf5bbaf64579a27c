//! Draws groups of horizontal bars as SVG.

use super::figure;
use std::fmt::Write as _;

/// Colours that remain distinct with the common kinds of colour blindness.
pub const BLUE: &str = "#0072b2";
pub const GREY: &str = "#aab4be";
pub const ORANGE: &str = "#e69f00";
pub const GREEN: &str = "#009e73";

const WIDTH: f64 = 840.0;
const MARGIN: f64 = 16.0;
/// The space for the figure at the end of the longest bar.
const FIGURE_WIDTH: f64 = 80.0;
const BAR_HEIGHT: f64 = 17.0;
const GROUP_GAP: f64 = 14.0;
/// An upper estimate of a character's mean width.
const CHAR_WIDTH: f64 = 7.2;

/// The bars of one workload.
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

pub struct Plot<'a> {
    pub title: &'a str,
    /// The text after each figure, such as ` µs`.
    pub unit: &'a str,
    /// The name and the colour of each bar of a group. An empty name is left out of the legend.
    pub legend: &'a [(&'a str, &'a str)],
    pub groups: Vec<Group>,
    /// Whether each group has a scale of its own, because their magnitudes differ.
    pub separate_scales: bool,
}

impl Plot<'_> {
    pub fn svg(&self) -> String {
        let longest = self.groups.iter().map(|group| group.label.chars().count()).max().unwrap_or(0);
        let left = 2.0 * MARGIN + longest as f64 * CHAR_WIDTH;
        let overall_max = self.groups.iter().map(Group::max).fold(0.0, f64::max);
        let (mut body, mut top) = (self.legend(), 66.0);
        for group in self.groups.iter().filter(|group| group.values.iter().any(Option::is_some)) {
            let max = if self.separate_scales { group.max() } else { overall_max };
            top = self.draw(&mut body, group, (left, top), (WIDTH - left - FIGURE_WIDTH) / max) + GROUP_GAP;
        }
        // The background keeps the text readable on a dark page.
        format!(
            "<svg xmlns='http://www.w3.org/2000/svg' width='{WIDTH}' height='{top}' viewBox='0 0 {WIDTH} {top}' \
             font-family='sans-serif' font-size='13' fill='#1f2328'>\n<title>{0}</title>\n\
             <rect width='100%' height='100%' fill='#fff'/>\n\
             <text x='{MARGIN}' y='24' font-size='15' font-weight='bold'>{0}</text>\n{body}</svg>\n",
            self.title
        )
    }

    fn legend(&self) -> String {
        let is_used = |index: usize| self.groups.iter().any(|group| group.values[index].is_some());
        let (mut svg, mut x) = (String::new(), MARGIN);
        for (_, (name, colour)) in
            self.legend.iter().enumerate().filter(|(i, e)| is_used(*i) && !e.0.is_empty())
        {
            let _ = writeln!(svg, "<rect x='{x:.0}' y='37' width='12' height='12' fill='{colour}'/>");
            let _ = writeln!(svg, "<text x='{:.0}' y='48'>{name}</text>", x + 18.0);
            x += 38.0 + name.len() as f64 * CHAR_WIDTH;
        }
        if self.groups.iter().any(|group| group.target.is_some()) {
            let _ = writeln!(svg, "{}<text x='{:.0}' y='48'>target</text>", tick(x + 6.0, 35.0), x + 14.0);
        }
        svg
    }

    /// Draws a group whose bars start at `left`, with `scale` pixels per unit. Returns its lower edge.
    fn draw(&self, svg: &mut String, group: &Group, (left, top): (f64, f64), scale: f64) -> f64 {
        let mut y = top;
        for (index, (value, (_, colour))) in group.values.iter().zip(self.legend).enumerate() {
            let Some(value) = value else { continue };
            let (width, height) = ((value * scale).max(1.0), BAR_HEIGHT - 2.0);
            let _ = writeln!(
                svg,
                "<rect x='{left:.0}' y='{y}' width='{width:.0}' height='{height}' fill='{colour}'/>"
            );
            let (text, mut x) = (figure(*value) + self.unit, left + width + 6.0);
            if let Some(target) = group.target.filter(|_| index == 0).map(|target| left + target * scale) {
                svg.push_str(&tick(target, y - 1.0));
                // The figure must not run into the tick.
                if (x - 6.0..x + text.len() as f64 * CHAR_WIDTH).contains(&target) {
                    x = target + 6.0;
                }
            }
            let _ = writeln!(svg, "<text x='{x:.0}' y='{}' font-size='12'>{text}</text>", y + 12.0);
            y += BAR_HEIGHT;
        }
        let _ = writeln!(svg, "<text x='{MARGIN}' y='{}'>{}</text>", (top + y) / 2.0 + 3.5, group.label);
        y
    }
}

fn tick(x: f64, top: f64) -> String {
    format!("<rect x='{:.0}' y='{top}' width='2' height='{BAR_HEIGHT}'/>", x - 1.0)
}
