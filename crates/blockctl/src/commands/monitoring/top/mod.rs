//! `blockctl top`. A [`Source`] fetches the data, [`layout`] fits it into the screen, and this module reads the keyboard.

mod layout;
mod overview;
mod screen;
mod state;

use crate::prelude::*;
use crate::watch;
use clap::ValueEnum;
use crossterm::event::{Event, KeyCode, KeyEvent, KeyModifiers};
use overview::Source;
use screen::Screen;
use state::{Sort, State, View};
use std::io::IsTerminal;
use tokio::sync::mpsc;

/// Show the live load of the volumes, hosts and drives.
///
/// On a terminal, the view fills the screen and is updated every two seconds. Press `v`, `n`, `d` or Tab to change the
/// view, `s` to change the order, the arrow keys to scroll, and `q` to quit. Otherwise, and in JSON or YAML, the
/// command prints the current figures once.
#[derive(clap::Args, Debug)]
#[command(after_help = examples!("top", "top --view drives --sort latency", "top --once", "top --format json"))]
pub struct Top {
    /// Table to show. JSON and YAML always contain all three [default: volumes, or all three with --once]
    #[arg(long, value_enum)]
    view: Option<View>,
    /// Order of the rows. With `latency`, stalled requests count too.
    #[arg(long, value_enum, default_value_t)]
    sort: Sort,
    /// Print the current figures and exit.
    #[arg(long)]
    once: bool,
}

/// Returns the variant that follows `current`, and the first one after the last.
fn next<T: ValueEnum + PartialEq + Copy>(current: T) -> T {
    let mut following = T::value_variants().iter().skip_while(|variant| **variant != current).skip(1);
    *following.next().unwrap_or(&T::value_variants()[0])
}

impl Top {
    /// Returns whether the command runs until the user ends it.
    pub fn is_live(&self, context: &Context) -> bool {
        let is_capable = std::env::var_os("TERM").is_none_or(|term| term != "dumb");
        let is_terminal = std::io::stdin().is_terminal() && std::io::stdout().is_terminal();
        !self.once && context.format == Format::Table && is_terminal && is_capable
    }

    pub async fn run(self, context: &Context) -> Result<Output> {
        let control = context.control()?;
        if self.is_live(context) {
            let state = State { view: self.view.unwrap_or_default(), sort: self.sort, ..State::default() };
            return run_live(control.with_timeout(watch::REQUEST_TIMEOUT), state).await;
        }
        let overview = Source::new(control).fetch().await?;
        let views = self.view.as_ref().map_or(View::value_variants(), std::slice::from_ref);
        Ok(Output::new("top/2", overview.to_json(self.sort), layout::report(&overview, views, self.sort)))
    }
}

/// Acts on a key. `page` is the number of visible rows. Returns false if the key ends the command.
fn press(state: &mut State, key: KeyEvent, page: usize) -> bool {
    let before = (state.view, state.sort);
    match key.code {
        KeyCode::Char('c') if key.modifiers.contains(KeyModifiers::CONTROL) => return false,
        KeyCode::Char('q' | 'Q') | KeyCode::Esc => return false,
        KeyCode::Char('v') => state.view = View::Volumes,
        KeyCode::Char('h') => state.view = View::Hosts,
        KeyCode::Char('d') => state.view = View::Drives,
        KeyCode::Tab => state.view = next(state.view),
        KeyCode::Char('s') => state.sort = next(state.sort),
        KeyCode::Up | KeyCode::Char('k') => state.scroll = state.scroll.saturating_sub(1),
        KeyCode::Down | KeyCode::Char('j') => state.scroll = state.scroll.saturating_add(1),
        KeyCode::PageUp => state.scroll = state.scroll.saturating_sub(page),
        KeyCode::PageDown | KeyCode::Char(' ') => state.scroll = state.scroll.saturating_add(page),
        KeyCode::Home => state.scroll = 0,
        KeyCode::End => state.scroll = usize::MAX,
        _ => {}
    }
    if before != (state.view, state.sort) {
        state.scroll = 0;
    }
    true
}

async fn run_live(control: Control, mut state: State) -> Result<Output> {
    let mut screen = Screen::open().map_err(|error| Failure::io("the terminal", &error))?;
    // The requests run beside the keyboard, which therefore responds while there is no leader.
    let (sender, mut results) = mpsc::channel(1);
    let mut source = Source::new(control);
    let mut requests = std::pin::pin!(async {
        while sender.send(source.fetch().await).await.is_ok() {
            tokio::time::sleep(watch::INTERVAL).await;
        }
    });
    loop {
        let (width, height) = watch::terminal_size();
        if screen.draw(&layout::frame(&mut state, width, height)).is_err() {
            break;
        }
        tokio::select! {
                    () = &mut requests => break,
                    Some(result) = results.recv() => match result {
                        Ok(overview) => {
        state.overview = Some(overview);
        state.error = None;
        }
                        Err(error) if watch::is_transient(&error) => state.error = Some(error),
                        Err(error) => return Err(error),
                    },
                    event = screen.next_event() => match event {
                        Some(Event::Key(key)) if !press(&mut state, key, layout::visible_rows(height)) => break,
                        Some(_) => {}
                        None => break,
                    },
                }
    }
    Ok(Output::default())
}
