//! `gyre top`: a live terminal view of `GYRE OVERVIEW`.

use std::io::{self, IsTerminal};
use std::sync::mpsc::{self, Receiver};
use std::thread;
use std::time::Duration;

use indicatif::{HumanBytes, HumanDuration};
use ratatui::crossterm::event::{self, Event, KeyCode, KeyModifiers};
use ratatui::layout::Constraint::{Fill, Length, Max, Min};
use ratatui::layout::Layout;
use ratatui::style::{Color, Stylize};
use ratatui::text::{Line, Text};
use ratatui::widgets::{Row, Table};
use ratatui::{DefaultTerminal, Frame};
use serde::de::DeserializeOwned;

use super::{CliError, NodeClient, print};
use crate::client::monitoring::overview::{NodeOverview, Overview};

const POLL_INTERVAL: Duration = Duration::from_secs(1);
const REDRAW_INTERVAL: Duration = Duration::from_millis(250);

/// Shows a live overview of the cluster until the user quits. With `as_json`, or if standard output is not a
/// terminal, prints the overview once as JSON instead.
pub fn top(target: &NodeClient, as_json: bool) -> Result<(), CliError> {
    let mut cached_connection = None;
    if as_json || !io::stdout().is_terminal() {
        return print(&fetch_overview(target, &mut cached_connection)?, true, ToString::to_string);
    }
    let (first_overview, target, (sender, overview_receiver)) =
        (fetch_overview(target, &mut cached_connection)?, target.clone(), mpsc::sync_channel(1));
    // Poll on another thread, so that a slow node does not block keyboard input.
    thread::spawn(move || {
        while sender.send(fetch_overview(&target, &mut cached_connection)).is_ok() {
            thread::sleep(POLL_INTERVAL);
        }
    });
    let result = ratatui::try_init()
        .and_then(|mut terminal| run_ui(&mut terminal, first_overview, &overview_receiver));
    ratatui::restore();
    Ok(result?)
}

/// Fetches the overview. The connection is kept in `cached_connection` and reused by later calls, until a
/// query on it fails.
fn fetch_overview<T: DeserializeOwned>(
    target: &NodeClient,
    cached_connection: &mut Option<redis::Connection>,
) -> Result<T, CliError> {
    let mut connection = cached_connection.take().map_or_else(|| target.connect(), Ok)?;
    let text = redis::cmd("GYRE").arg("OVERVIEW").query::<String>(&mut connection);
    *cached_connection = text.is_ok().then_some(connection);
    let parsed = text.and_then(|text| Ok(serde_json::from_str(&text).map_err(io::Error::from)?));
    parsed.map_err(|error| target.error(&error))
}

fn run_ui(
    terminal: &mut DefaultTerminal,
    mut overview: Overview,
    overview_receiver: &Receiver<Result<Overview, CliError>>,
) -> io::Result<()> {
    loop {
        match overview_receiver.try_recv() {
            Ok(Ok(new_overview)) => overview = new_overview,
            Ok(Err(error)) => (overview.state, overview.reason) = ("unknown".into(), error.to_string()),
            Err(_) => {}
        }
        terminal.draw(|frame| draw(frame, &overview))?;
        if event::poll(REDRAW_INTERVAL)?
            && let Event::Key(key) = event::read()?
            && let (KeyCode::Char('q') | KeyCode::Esc, _) | (KeyCode::Char('c'), KeyModifiers::CONTROL) =
                (key.code, key.modifiers)
        {
            return Ok(());
        }
    }
}

fn draw(frame: &mut Frame<'_>, overview: &Overview) {
    let headline = headline(overview);
    let heights = [
        Length(terminal_cells(headline.height())),
        Max(terminal_cells(overview.nodes.len() + 1)),
        Fill(1),
        Fill(1),
    ];
    let [headline_area, nodes_area, middle_area, slow_commands_area] =
        Layout::vertical(heights).spacing(1).areas(frame.area());
    let [commands_area, hot_keys_area] = Layout::horizontal([Fill(1); 2]).spacing(2).areas(middle_area);
    frame.render_widget(headline, headline_area);

    let header = [
        "NODE",
        "STATE",
        "CALLS/s",
        "P99",
        "CPU",
        "MEMORY",
        "HINTS",
        "DISK FREE",
        "DATA",
        "CLIENTS",
        "REPAIR AGE",
    ];
    frame.render_widget(table(&header, overview.nodes.iter().map(node_row), nodes_area.width), nodes_area);

    let commands = overview.commands.iter().map(|(name, calls)| {
        let [rate, errors] = [calls.per_second, calls.errors_per_second].map(|rate| format!("{rate:.0}"));
        vec![name.clone(), rate, format_micros(calls.p99_us), errors, format_micros(calls.p50_us)]
    });
    frame.render_widget(
        table(&["COMMAND", "CALLS/s", "P99", "ERRORS/s", "P50"], commands, commands_area.width),
        commands_area,
    );

    let keys = overview.hot_keys.iter().map(|hot_key| {
        vec![
            hot_key.key.clone(),
            hot_key.reads_per_second.to_string(),
            hot_key.writes_per_second.to_string(),
            hot_key.db.to_string(),
        ]
    });
    frame.render_widget(
        table(&["HOT KEY", "READS/s", "WRITES/s", "DB"], keys, hot_keys_area.width),
        hot_keys_area,
    );

    let slow = overview.slow_commands.iter().map(|slow| {
        let (duration, age) = (format_micros(Some(slow.duration_us)), format_seconds(slow.age_seconds));
        vec![slow.command.clone(), duration, age, slow.node.clone(), slow.client.clone()]
    });
    frame.render_widget(
        table(&["SLOW COMMAND", "DURATION", "AGE", "NODE", "CLIENT"], slow, slow_commands_area.width),
        slow_commands_area,
    );
}

fn headline(
    Overview { cluster, state, reason, traffic, transition, warnings, .. }: &Overview,
) -> Text<'static> {
    let color = match state.as_str() {
        "ok" => Color::Green,
        "degraded" => Color::Yellow,
        _ => Color::Red,
    };
    let (calls, errors, p99) = (traffic.per_second, traffic.errors_per_second, format_micros(traffic.p99_us));
    let mut text = Text::from(vec![
        format!("{cluster} ").bold() + format!("{state}: {reason}").fg(color),
        format!("{calls:.0} calls/s, {errors:.0} errors/s, p99 {p99}").bold() + "   press q to quit".dim(),
    ]);
    text.extend(transition.iter().chain(warnings).map(|note| note.clone().yellow()));
    text
}

/// The column values of one node's row in the table of nodes. `HINTS` is the number of keys that the node has
/// yet to deliver by hinted handoff. `REPAIR AGE` is the longest time that any of the node's slots has gone
/// without being checked by anti-entropy.
fn node_row(
    NodeOverview { address, state, streamed_percent, traffic, load, .. }: &NodeOverview,
) -> Vec<String> {
    let progress = streamed_percent.map(|percent| format!(" {percent}%")).unwrap_or_default();
    let mut row = vec![address.clone(), format!("{state}{progress}")];
    if let Some(load) = load {
        row.extend([
            format!("{:.0}", traffic.per_second),
            format_micros(traffic.p99_us),
            format!("{:.0}%", load.cpu_percent),
            HumanBytes(load.memory_bytes).to_string(),
            load.hints.to_string(),
            HumanBytes(load.disk_free_bytes).to_string(),
            HumanBytes(load.data_bytes).to_string(),
            load.clients.to_string(),
            load.repair_age_seconds.map_or("-".into(), format_seconds),
        ]);
    }
    row
}

/// A table with left-aligned names in its first column, and right-aligned values, mostly numbers, in the
/// other columns. A name may be truncated, but a value never is: columns that do not fit into `width` are
/// omitted.
fn table(header: &[&str], rows: impl Iterator<Item = Vec<String>>, width: u16) -> Table<'static> {
    let header: Vec<String> = header.iter().map(ToString::to_string).collect();
    let rows: Vec<_> = rows.collect();
    let width_of_column = |column: usize| {
        let texts = rows.iter().chain([&header]).filter_map(|row| row.get(column));
        terminal_cells(texts.map(|text| text.chars().count()).max().unwrap_or(0))
    };
    let name_width = width_of_column(0).min(width.div_ceil(2));
    let value_widths =
        (1..header.len()).map(width_of_column).scan(width - name_width, |remaining_width, column_width| {
            *remaining_width = remaining_width.checked_sub(column_width.saturating_add(2))?;
            Some(Length(column_width))
        });
    let widths: Vec<_> = [Min(name_width)].into_iter().chain(value_widths).collect();
    let row = |texts: Vec<String>| {
        let lines = texts.into_iter().take(widths.len()).map(Line::from).enumerate();
        Row::new(lines.map(|(column, line)| if column == 0 { line } else { line.right_aligned() }))
    };
    Table::new(rows.into_iter().map(row), &widths).header(row(header).reversed()).column_spacing(2)
}

/// Converts a number of lines or characters to the type that `ratatui` uses for sizes.
fn terminal_cells(count: usize) -> u16 {
    u16::try_from(count).unwrap_or(u16::MAX)
}

/// Formats a duration that is given in microseconds.
fn format_micros(micros: Option<u64>) -> String {
    micros.map_or("-".into(), |micros| format!("{:.1?}", Duration::from_micros(micros)))
}

/// Formats a duration that is given in seconds.
fn format_seconds(seconds: u64) -> String {
    format!("{:#}", HumanDuration(Duration::from_secs(seconds)))
}

#[cfg(test)]
mod tests {
    use ratatui::Terminal;
    use ratatui::backend::TestBackend;

    use super::*;
    use crate::client::monitoring::report::NodeLoad;

    #[test]
    fn in_a_narrow_terminal_columns_are_omitted_but_numbers_are_never_truncated() {
        let load = Some(NodeLoad { hints: 123_456_789, clients: 987_654_321, ..NodeLoad::default() });
        let nodes = vec![NodeOverview { address: "10.0.0.1:6379".into(), load, ..NodeOverview::default() }];
        let overview = Overview { nodes, ..Overview::default() };
        let screen = |width, height| {
            let mut terminal = Terminal::new(TestBackend::new(width, height)).unwrap();
            terminal.draw(|frame| draw(frame, &overview)).unwrap();
            terminal.backend().to_string()
        };
        assert!(screen(120, 24).contains("987654321"));
        let narrow_screen = screen(80, 24);
        assert!(
            narrow_screen.contains("10.0.0.1:6379") && narrow_screen.contains("123456789"),
            "{narrow_screen}"
        );
        assert!(!narrow_screen.contains("98") && !narrow_screen.contains("21"), "{narrow_screen}");
        assert!(!screen(1, 1).contains("NODE"));
    }
}
