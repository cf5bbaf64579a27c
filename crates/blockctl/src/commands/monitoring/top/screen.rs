//! Takes over the terminal, and gives it back however the command ends.

use super::layout::{Line, Style};
use crossterm::event::{self, Event};
use crossterm::style::{Print, Stylize};
use crossterm::terminal::{self, Clear, ClearType, EnterAlternateScreen, LeaveAlternateScreen};
use crossterm::{cursor, execute, queue};
use std::io::{self, Write};
use std::sync::atomic::{AtomicBool, Ordering};
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::mpsc;

/// Whether the terminal has to be restored. Leaving the alternate screen twice would move the cursor.
static IS_OPEN: AtomicBool = AtomicBool::new(false);

/// The terminal in raw mode, showing its alternate screen. Dropping it restores both.
pub struct Screen {
    events: mpsc::Receiver<Event>,
    /// By default, these signals would end the process without running destructors.
    hangup: Signal,
    quit: Signal,
}

impl Screen {
    pub fn open() -> io::Result<Screen> {
        let (sender, events) = mpsc::channel(16);
        let screen =
            Screen { events, hangup: signal(SignalKind::hangup())?, quit: signal(SignalKind::quit())? };
        // A release build aborts on a panic, and the message would vanish with the alternate screen.
        let report = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |panic| {
            restore();
            report(panic);
        }));
        terminal::enable_raw_mode()?;
        IS_OPEN.store(true, Ordering::Relaxed);
        execute!(io::stdout(), EnterAlternateScreen, terminal::DisableLineWrap, cursor::Hide)?;
        // The thread blocks until the process exits.
        std::thread::Builder::new()
            .name("keyboard".into())
            .spawn(move || while event::read().is_ok_and(|event| sender.blocking_send(event).is_ok()) {})?;
        Ok(screen)
    }

    /// Waits for a key or a change of the size. Returns `None` if the command must end.
    pub async fn next_event(&mut self) -> Option<Event> {
        tokio::select! {
            event = self.events.recv() => event,
            _ = self.hangup.recv() => None,
            _ = self.quit.recv() => None,
        }
    }

    /// Replaces the screen's contents with `lines`, which must be one per row. A single write avoids flicker.
    pub fn draw(&mut self, lines: &[Line]) -> io::Result<()> {
        let mut frame = Vec::new();
        for (row, Line { text, style }) in (0..=u16::MAX).zip(lines) {
            let text = match style {
                Style::Plain => text.as_str().stylize(),
                Style::Bar => text.as_str().reverse(),
                Style::Faint => text.as_str().dim(),
                Style::Good => text.as_str().dark_green(),
                Style::Warning => text.as_str().dark_yellow(),
                Style::Error => text.as_str().dark_red(),
            };
            queue!(frame, cursor::MoveTo(0, row), Clear(ClearType::CurrentLine), Print(text))?;
        }
        let mut stdout = io::stdout();
        stdout.write_all(&frame)?;
        stdout.flush()
    }
}

impl Drop for Screen {
    fn drop(&mut self) {
        restore();
    }
}

/// Errors are ignored, because the terminal may be gone.
fn restore() {
    if IS_OPEN.swap(false, Ordering::Relaxed) {
        let _ = execute!(io::stdout(), cursor::Show, terminal::EnableLineWrap, LeaveAlternateScreen);
        let _ = terminal::disable_raw_mode();
    }
}
