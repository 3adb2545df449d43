//! Renders the `dfs top` screen from the data in [`Stats`] and the UI state in [`View`].
//!
//! Columns and tables are ordered by importance. On a small terminal, the rightmost columns and the
//! bottom tables are omitted. Long labels are shortened first.

use std::time::Duration;

use dfs_proto::activity::Latency;
use dfs_proto::health::Severity;
use ratatui::Frame;
use ratatui::buffer::CellWidth;
use ratatui::layout::{Alignment, Constraint, Layout, Rect};
use ratatui::style::{Color, Modifier, Style};
use ratatui::text::{Line, Text};
use ratatui::widgets::{Cell, Paragraph, Row, Table, Wrap};

use super::stats::{ClientRow, Rates, SortOrder, Stats};
use crate::names::printable;
use crate::output::format::{short_size_text, size_text};

const HELP: &str = "\
 o w r n   sort by operations, bytes written, bytes read, name
 Up Down   select a client
 Enter     follow it: show its activity on each node
 Esc       show all clients again
 Space     pause or resume
 ?         this help
 q Ctrl-C  quit";

const KEYS: &str = " q quit  ? help  o w r n sort  Up Down Enter follow a client  Space pause";

/// Each table gets this many rows, including its header, before any table gets more.
const TABLE_ROWS_MIN: u16 = 3;

/// Labels are shortened to this width before a column is omitted.
const LABEL_WIDTH_MIN: u16 = 24;

/// UI state that the user controls with the keyboard.
#[derive(Clone, Debug, Default)]
pub(crate) struct View {
    pub order: SortOrder,
    /// The highlighted client; see [`ClientRow::client`].
    pub selected: Option<u32>,
    /// Whether to show the selected client's per-node activity instead of the client list.
    pub follows: bool,
    pub shows_help: bool,
    /// Whether new reports are ignored.
    pub is_paused: bool,
}

/// Draws the whole screen. `note` explains why the data is stale, and replaces the key hints.
pub(crate) fn draw(frame: &mut Frame, stats: Option<&Stats>, view: &View, note: Option<&str>) {
    let [header, body, footer] =
        Layout::vertical([Constraint::Length(3), Constraint::Fill(1), Constraint::Length(1)])
            .areas(frame.area());
    let keys = note.map_or(KEYS.to_string(), |note| format!(" {note}"));
    frame.render_widget(
        Paragraph::new(keys).style(Style::new().add_modifier(Modifier::DIM)),
        footer,
    );
    if view.shows_help {
        return frame.render_widget(Paragraph::new(HELP), body);
    }
    let Some(stats) = stats else {
        return frame.render_widget(Paragraph::new(" waiting for activity reports"), header);
    };
    draw_header(frame, header, stats);
    let tables = [
        nodes(stats),
        match stats.clients.iter().find(|row| view.follows && view.selected == Some(row.client)) {
            Some(client) => followed(stats, client),
            None => clients(stats, view),
        },
        operations(stats),
        paths(["BUSIEST DIRECTORY", "PER MINUTE"], &stats.directories),
        paths(["MOST CONTENDED PATH", "CONFLICTS/MINUTE"], &stats.contended),
    ];
    let heights =
        distribute_rows(body.height, tables.each_ref().map(|table| table.rows.len() as u16 + 1));
    for (table, area) in tables.iter().zip(Layout::vertical(heights).split(body).iter()) {
        table.render(frame, *area);
    }
}

fn draw_header(frame: &mut Frame, area: Rect, stats: &Stats) {
    let color = match stats.severity {
        Severity::Note => Color::Green,
        Severity::Degraded => Color::Yellow,
        Severity::Critical => Color::Red,
    };
    let Rates { operations, latency, written, read } = &stats.total;
    let total = format!(
        "{}/s, mean {}, 99% within {}   written {}/s   read {}/s",
        rate_text(*operations),
        mean_text(latency),
        quantile_text(latency),
        size_text(*written as u64),
        size_text(*read as u64),
    );
    let sentence = Paragraph::new(printable(&stats.sentence)).style(Style::new().fg(color));
    let [first, second] =
        Layout::vertical([Constraint::Fill(1), Constraint::Length(1)]).areas(area);
    frame.render_widget(sentence.wrap(Wrap { trim: true }), first);
    frame.render_widget(Line::from(total), second);
}

/// A table with a label column followed by numeric columns.
struct NumericTable {
    header: Vec<&'static str>,
    rows: Vec<Vec<String>>,
    selected: Option<usize>,
}

impl NumericTable {
    fn render(&self, frame: &mut Frame, area: Rect) {
        let width = |column: usize| {
            let cells = self.rows.iter().map(|row| printable(&row[column]).cell_width());
            cells.max().unwrap_or(0).max(self.header[column].cell_width())
        };
        let mut widths: Vec<u16> = (0..self.header.len()).map(width).collect();
        let numbers: u16 = widths[1..].iter().map(|width| width + 2).sum();
        let label_min = LABEL_WIDTH_MIN.min(area.width / 2);
        widths[0] = widths[0].min(area.width.saturating_sub(numbers).max(label_min));
        let fits = |columns: usize| {
            widths[..columns].iter().map(|width| width + 2).sum::<u16>() <= area.width + 2
        };
        let shown = (1..=widths.len()).rev().find(|&columns| fits(columns)).unwrap_or(1);
        let align = |column| if column == 0 { Alignment::Left } else { Alignment::Right };
        let cells = |texts: Vec<&str>| {
            let cell = |(column, text): (usize, &str)| {
                Cell::from(
                    Text::from(shorten(printable(text), widths[column])).alignment(align(column)),
                )
            };
            Row::new(texts.into_iter().take(shown).enumerate().map(cell).collect::<Vec<_>>())
        };
        let rows = self.rows.iter().enumerate().map(|(index, row)| {
            let style =
                if self.selected == Some(index) { Modifier::REVERSED } else { Modifier::empty() };
            cells(row.iter().map(String::as_str).collect()).style(style)
        });
        let table = Table::new(rows, widths[..shown].to_vec())
            .header(cells(self.header.clone()).style(Modifier::BOLD | Modifier::UNDERLINED))
            .column_spacing(2);
        frame.render_widget(table, area);
    }
}

/// Replaces the middle of `text` with an ellipsis if it is wider than `width`.
fn shorten(text: String, width: u16) -> String {
    let letters = Vec::from_iter(text.chars());
    let mut kept = letters.len().min(width.into());
    let mut short = text;
    while short.cell_width() > width && kept > 0 {
        kept -= 1;
        let (start, end) = (&letters[..kept / 2], &letters[letters.len() - kept.div_ceil(2)..]);
        short = start.iter().chain(&['\u{2026}']).chain(end).collect();
    }
    short
}

fn nodes(stats: &Stats) -> NumericTable {
    let row = |node: &super::stats::NodeRow| {
        let report = &node.report;
        let rates = node.rates.as_ref();
        let cell = |text: &dyn Fn(&Rates) -> String| rates.map_or("-".to_string(), text);
        vec![
            format!("{}{}", report.member.address, if report.leader { " (leader)" } else { "" }),
            cell(&|rates| rate_text(rates.operations)),
            cell(&|rates| mean_text(&rates.latency)),
            cell(&|rates| short_size_text(rates.written as u64)),
            cell(&|rates| short_size_text(rates.read as u64)),
            short_size_text(report.stored),
            short_size_text(report.member.memory),
            cell(&|rates| quantile_text(&rates.latency)),
        ]
    };
    NumericTable {
        header: vec!["NODE", "OPS/S", "MEAN", "WRITTEN/S", "READ/S", "STORED", "MEMORY", "99%"],
        rows: stats.nodes.iter().map(row).collect(),
        selected: None,
    }
}

fn client_cells(name: String, rates: &Rates) -> Vec<String> {
    let size = |bytes: f64| short_size_text(bytes as u64);
    vec![name, rate_text(rates.operations), size(rates.written), size(rates.read)]
}

fn clients(stats: &Stats, view: &View) -> NumericTable {
    let name = |row: &ClientRow| format!("{} {:08x}", row.host, row.client);
    NumericTable {
        header: vec!["CLIENT", "REQUESTS/S", "WRITTEN/S", "READ/S"],
        rows: stats.clients.iter().map(|row| client_cells(name(row), &row.rates)).collect(),
        selected: stats.clients.iter().position(|row| view.selected == Some(row.client)),
    }
}

/// Builds the table of one client's activity per node.
fn followed(stats: &Stats, client: &ClientRow) -> NumericTable {
    let address = |node| {
        let found = stats.nodes.iter().find(|row| row.report.member.id == node);
        found.map_or("?".to_string(), |row| row.report.member.address.to_string())
    };
    let name = format!("{} {:08x}, all nodes", client.host, client.client);
    let each = client
        .nodes
        .iter()
        .map(|(node, rates)| client_cells(format!("  on {}", address(*node)), rates));
    NumericTable {
        header: vec!["FOLLOWED CLIENT", "REQUESTS/S", "WRITTEN/S", "READ/S"],
        rows: std::iter::once(client_cells(name, &client.rates)).chain(each).collect(),
        selected: None,
    }
}

fn operations(stats: &Stats) -> NumericTable {
    let row = |row: &super::stats::OperationRow| {
        vec![
            row.operation.word().to_string(),
            rate_text(row.per_second),
            mean_text(&row.latency),
            quantile_text(&row.latency),
            rate_text(row.failures),
        ]
    };
    NumericTable {
        header: vec!["OPERATION", "PER SECOND", "MEAN", "99%", "FAILED/S"],
        rows: stats.operations.iter().map(row).collect(),
        selected: None,
    }
}

fn paths(header: [&'static str; 2], paths: &[(String, u64)]) -> NumericTable {
    let row = |(path, per_minute): &(String, u64)| vec![path.clone(), per_minute.to_string()];
    NumericTable { header: header.to_vec(), rows: paths.iter().map(row).collect(), selected: None }
}

/// Divides the screen's rows among the tables, where `wanted` is each table's full height. The
/// first pass gives each table a minimum height, and the second distributes the rest. Both favor
/// earlier tables.
fn distribute_rows<const N: usize>(mut rows: u16, wanted: [u16; N]) -> [Constraint; N] {
    let mut given = [0; N];
    for (given, wanted) in given.iter_mut().zip(wanted) {
        let minimum = wanted.min(TABLE_ROWS_MIN);
        // Omit a table if only its header would fit.
        *given = if rows >= minimum.min(2) { minimum.min(rows) } else { 0 };
        rows -= *given;
    }
    for (given, wanted) in given.iter_mut().zip(wanted).filter(|(given, _)| **given > 0) {
        let more = (wanted - *given).min(rows);
        *given += more;
        rows -= more;
    }
    given.map(Constraint::Length)
}

fn rate_text(number: f64) -> String {
    if number > 0.0 && number < 10.0 { format!("{number:.1}") } else { format!("{number:.0}") }
}

fn mean_text(latency: &Latency) -> String {
    time_text((latency.count() > 0).then(|| latency.mean()))
}

/// Formats the 99th percentile latency.
fn quantile_text(latency: &Latency) -> String {
    match latency.quantile(0.99) {
        // The percentile falls in the histogram's last bucket, which has no upper bound.
        None if latency.count() > 0 => "over 3 s".to_string(),
        time => time_text(time),
    }
}

fn time_text(time: Option<Duration>) -> String {
    let Some(time) = time else { return "-".to_string() };
    match time.as_micros() {
        micros @ ..1000 => format!("{micros}us"),
        micros @ ..10_000 => format!("{:.1}ms", micros as f64 / 1e3),
        micros @ ..1_000_000 => format!("{}ms", micros / 1000),
        micros => format!("{:.1}s", micros as f64 / 1e6),
    }
}
