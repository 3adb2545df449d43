//! `dfs top`: shows current node and client activity. On a terminal it refreshes every second.
//! Otherwise it prints a single report.

mod draw;
mod screen;
mod stats;
#[cfg(test)]
mod tests;

use std::io::{self, IsTerminal};

use dfs_proto::wire::message::ClusterActivity;
use ratatui::Terminal;
use ratatui::backend::TestBackend;
use ratatui::buffer::{Cell, CellWidth};

use crate::args::Global;
use crate::failure::Failure;
use crate::interrupt;
use crate::output::{print, print_json};
use crate::store::Store;
use draw::View;
use stats::{INTERVAL, Stats};

/// Width and height of the non-interactive report. Trailing blank lines are trimmed.
const PRINTED_WIDTH: u16 = 120;
const PRINTED_HEIGHT: u16 = 200;

pub(crate) fn run(global: &Global, store: &Store) -> Result<(), Failure> {
    if !global.json && io::stdout().is_terminal() && io::stdin().is_terminal() {
        return screen::run(global, store);
    }
    // Discard the first reply, which may be incomplete. The node that we query only starts
    // collecting the other nodes' counters on the first request.
    fetch_activity(store)?;
    interrupt::pause(INTERVAL)?;
    let earlier = fetch_activity(store)?;
    interrupt::pause(INTERVAL)?;
    let mut stats = Stats::between(&earlier, &*fetch_activity(store)?);
    stats.sort(View::default().order);
    if global.json {
        return print_json(stats.json());
    }
    print(render_text(&stats, PRINTED_WIDTH, PRINTED_HEIGHT).as_bytes())
}

fn fetch_activity(store: &Store) -> Result<Box<ClusterActivity>, Failure> {
    store.activity().map_err(|status| Failure::status("top", status))
}

/// Renders the screen to plain text. Passing an empty status note to `draw` hides the key hints.
fn render_text(stats: &Stats, width: u16, height: u16) -> String {
    let Ok(mut terminal) = Terminal::new(TestBackend::new(width, height));
    let Ok(_) = terminal.draw(|frame| draw::draw(frame, Some(stats), &View::default(), Some("")));
    let buffer = terminal.backend().buffer();
    let lines: Vec<String> = buffer.content().chunks(width.into()).map(row_text).collect();
    lines.join("\n").trim_end().to_string() + "\n"
}

/// Returns the text of one screen row, skipping the second cell of each double-width character.
fn row_text(row: &[Cell]) -> String {
    let mut text = String::new();
    let mut column = 0;
    while let Some(cell) = row.get(column) {
        text += cell.symbol();
        column += usize::from(cell.cell_width().max(1));
    }
    text.trim_end().to_string()
}
