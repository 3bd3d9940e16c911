//! The text of `INFO`: sections of `field:value` lines.

use std::fmt::{Display, Write};

/// A builder for the text of an `INFO` reply.
#[derive(Debug, Default)]
pub struct InfoText(String);

impl InfoText {
    /// Begins a section.
    pub fn section(&mut self, title: &str) {
        if !self.0.is_empty() {
            self.0.push_str("\r\n");
        }
        self.append(format_args!("# {title}\r\n"));
    }

    /// Adds a field to the current section.
    pub fn field(&mut self, name: impl Display, value: impl Display) {
        self.append(format_args!("{name}:{value}\r\n"));
    }

    /// Adds fields that are always 0, because they describe Redis features or statistics that Gyre does not
    /// have.
    pub fn zero_fields(&mut self, names: &[&str]) {
        for name in names {
            self.field(name, 0);
        }
    }

    /// Adds a size in bytes, and its human-readable form as the field `<name>_human`.
    pub fn size_field(&mut self, name: &str, bytes: u64) {
        self.field(name, bytes);
        self.field(format_args!("{name}_human"), human_bytes(bytes));
    }

    /// Returns the finished text.
    pub fn into_bytes(self) -> Vec<u8> {
        self.0.into_bytes()
    }

    fn append(&mut self, text: std::fmt::Arguments<'_>) {
        // Writing to a string cannot fail.
        let _infallible = self.0.write_fmt(text);
    }
}

/// Formats `bytes` in Redis's human-readable form, such as `894.81K`.
pub fn human_bytes(bytes: u64) -> String {
    const UNITS: [(&str, u64); 4] = [("T", 1 << 40), ("G", 1 << 30), ("M", 1 << 20), ("K", 1 << 10)];
    let unit = UNITS.iter().find(|(_, unit_bytes)| bytes >= *unit_bytes);
    unit.map_or(format!("{bytes}B"), |(unit, unit_bytes)| {
        format!("{}{unit}", format_ratio(bytes, *unit_bytes))
    })
}

/// Formats `numerator / denominator` with two decimal places, rounded down; `0.00` if `denominator` is 0.
pub fn format_ratio(numerator: u64, denominator: u64) -> String {
    let hundredths = (u128::from(numerator) * 100).checked_div(denominator.into()).unwrap_or(0);
    format!("{}.{:02}", hundredths / 100, hundredths % 100)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sections_are_separated_by_an_empty_line() {
        let mut text = InfoText::default();
        text.section("Server");
        text.field("a", 1);
        text.section("Memory");
        text.size_field("used", 2048);
        assert_eq!(
            String::from_utf8(text.into_bytes()).unwrap(),
            "# Server\r\na:1\r\n\r\n# Memory\r\nused:2048\r\nused_human:2.00K\r\n"
        );
    }

    #[test]
    fn human_readable_sizes_have_a_unit_and_two_decimals() {
        for (bytes, expected) in
            [(0, "0B"), (1023, "1023B"), (916_288, "894.81K"), (25_274_793_984, "23.53G"), (1 << 40, "1.00T")]
        {
            assert_eq!(human_bytes(bytes), expected);
        }
        assert_eq!((format_ratio(1, 3).as_str(), format_ratio(5, 0).as_str()), ("0.33", "0.00"));
    }
}
