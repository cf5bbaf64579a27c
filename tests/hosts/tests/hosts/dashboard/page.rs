//! Operates the dashboard's forms, and inspects its pages with screenshots and axe-core.

use anyhow::{Context, Result, ensure};
use e2e::webdriver::Browser;
use e2e::{Run, binaries};
use hosts::Lab;
use std::cell::RefCell;
use std::path::PathBuf;
use std::process::Command;

const AXE_PACKAGE: &str = "axe-core@4.14.2";
/// The last one stays in effect.
const SCREENS: [(u32, u32, &str); 4] =
    [(390, 844, "light"), (390, 844, "dark"), (1440, 900, "dark"), (1440, 900, "light")];
/// A chart follows a new size one frame later.
const SETTLE: &str = "new Promise((done) => requestAnimationFrame(() => requestAnimationFrame(done)))";
/// Resolves to one line for each flaw of the page.
const FIND_FLAWS: &str = "axe.run({ preload: false, resultTypes: ['violations'] }).then(({ violations }) => [
    ...violations
        .filter(({ impact }) => ['serious', 'critical'].includes(impact))
        .map(({ id, nodes }) => `${id} at ${nodes[0].target}: ${nodes[0].failureSummary}`),
    ...Array.from(document.querySelectorAll('html, aside nav, dialog[open]'))
        .filter((box) => box.scrollWidth > box.clientWidth)
        .map((box) => `${box.localName} is too wide`),
    ...Array.from(document.querySelectorAll('.page > .notice:has(.code)'), (error) => error.innerText),
    ...(document.body.innerText.match(/.*(\\bundefined\\b|\\bNaN\\b|\\[object ).*/g) ?? []),
])";
/// The dialog for a fresh login opens above another one.
const DIALOG: &str = "(//dialog[@open])[last()]";

pub struct Page {
    pub browser: Browser,
    axe: String,
    screenshots: PathBuf,
    /// They are reported at the end, so that one run finds all of them.
    flaws: RefCell<Vec<String>>,
}

impl Page {
    pub fn start(lab: &Lab) -> Result<Page> {
        let modules = hosts::cached("axe", AXE_PACKAGE, |dir| {
            std::fs::create_dir(dir)?;
            let mut npm = Command::new("npm");
            npm.words("install --ignore-scripts --no-audit --prefix")
                .arg(dir)
                .arg(AXE_PACKAGE)
                .run()
                .map(drop)
        })?;
        let axe = std::fs::read_to_string(modules.join("node_modules/axe-core/axe.min.js"))?;
        let screenshots = std::env::var_os("BLOCKD_SCREENSHOTS")
            .map_or_else(|| binaries::target_dir().join("screenshots"), PathBuf::from);
        std::fs::create_dir_all(&screenshots)?;
        let browser = Browser::start_with(lab.command("chromedriver"), lab.command("curl"), &lab.path(""))?;
        browser.set_screen(1440, 900, "light")?;
        Ok(Page { browser, axe, screenshots, flaws: RefCell::default() })
    }

    /// Clicks the first button of the page with this label, once it is enabled.
    pub fn press(&self, label: &str) -> Result<()> {
        self.press_in("//main", label)
    }

    pub fn press_in(&self, xpath: &str, label: &str) -> Result<()> {
        self.browser.click(&format!("{xpath}//button[not(@disabled)][.='{label}']"))
    }

    /// Types into fields of the dialog, which are given by name.
    pub fn fill(&self, fields: &[(&str, &str)]) -> Result<()> {
        fields
            .iter()
            .try_for_each(|(name, text)| self.browser.fill(&format!("{DIALOG}//*[@name='{name}']"), text))
    }

    pub fn tick(&self, name: &str) -> Result<()> {
        self.browser.click(&format!("{DIALOG}//input[@name='{name}']"))
    }

    pub fn choose(&self, name: &str, value: &str) -> Result<()> {
        self.browser.click(&format!("{DIALOG}//select[@name='{name}']/option[@value='{value}']"))
    }

    /// Waits for a text in the dialog or in a toast.
    pub fn wait_for_text(&self, text: &str) -> Result<()> {
        self.browser.wait_for(&format!("(//dialog | //*[@id='toasts'])[contains(., '{text}')]"))
    }

    /// Submits the dialog, and waits for the text that reports its result.
    pub fn submit(&self, result: &str) -> Result<()> {
        self.browser.click(&format!("{DIALOG}//footer/button[2][not(@disabled)]"))?;
        self.wait_for_text(result)
    }

    pub fn close(&self) -> Result<()> {
        self.browser.click(&format!("{DIALOG}//footer/button[1]"))
    }

    /// Returns the command, link or secret that the dialog offers for copying.
    pub fn snippet(&self) -> Result<String> {
        self.browser.wait_for("//dialog//code[@class='snippet']")?;
        let text = self.browser.evaluate("document.querySelector('dialog .snippet').textContent")?;
        Ok(text.as_str().context("the snippet has no text")?.to_owned())
    }

    /// Checks and photographs the current view on every screen.
    pub fn inspect(&self, name: &str) -> Result<()> {
        let browser = &self.browser;
        if browser.evaluate("typeof axe")? == "undefined" {
            browser.inject(&self.axe)?;
        }
        for (width, height, scheme) in SCREENS {
            let name = format!("{}-{width}-{scheme}", name.replace('/', "-"));
            browser.set_screen(width, height, scheme)?;
            browser.evaluate(SETTLE)?;
            let flaws: Vec<String> = serde_json::from_value(browser.evaluate(FIND_FLAWS)?)?;
            self.flaws.borrow_mut().extend(flaws.iter().map(|flaw| format!("{name}: {flaw}")));
            let whole = browser.evaluate("Math.min(document.documentElement.scrollHeight, 4000)")?;
            browser.set_screen(width, serde_json::from_value(whole)?, scheme)?;
            browser.evaluate(SETTLE)?;
            browser.screenshot(&self.screenshots.join(format!("{name}.png")))?;
        }
        Ok(())
    }

    /// Inspects the pages, whose addresses are separated by spaces.
    pub fn tour(&self, label: &str, pages: &str) -> Result<()> {
        pages.split_whitespace().try_for_each(|page| {
            self.browser.visit(page)?;
            self.inspect(&format!("{label}-{page}"))
        })
    }

    /// Fails if a page had a flaw, a script has failed, or a request other than `denied` was malformed or forbidden.
    pub fn finish(&self, denied: &str) -> Result<()> {
        let mut flaws = self.flaws.take();
        for entry in self.browser.console_errors()? {
            let message = entry["message"].to_string();
            let is_wrong = message.contains("status of 400") || message.contains("status of 403");
            if entry["source"] != "network" || (is_wrong && !message.contains(denied)) {
                flaws.push(message);
            }
        }
        ensure!(
            flaws.is_empty(),
            "{}\nSee the screenshots in {}",
            flaws.join("\n"),
            self.screenshots.display()
        );
        Ok(())
    }
}
