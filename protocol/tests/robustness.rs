//! Tests that an argument of an inline command can hold arbitrary bytes if it is quoted and escaped. The
//! parser must return the original bytes, and must neither panic nor loop forever.

use gyre_protocol::{Limits, Parsed, Parser};
use proptest::prelude::{any, prop, proptest};

/// `argument`, quoted and escaped for an inline command.
fn quoted(argument: &[u8]) -> String {
    let escaped: String = argument.iter().map(|byte| format!("\\x{byte:02x}")).collect();
    format!("\"{escaped}\"")
}

proptest! {
    #[test]
    fn quoted_arguments_round_trip_through_an_inline_command(arguments in prop::collection::vec(prop::collection::vec(any::<u8>(), 0..20), 1..6)) {
        let line = arguments.iter().map(|argument| quoted(argument)).collect::<Vec<_>>().join(" ") + "\r\n";
        let mut parser = Parser::new();
        assert_eq!(parser.parse(line.as_bytes(), &Limits::DEFAULT), Ok(Parsed::Request { consumed: line.len() }));
        assert_eq!(parser.args(line.as_bytes()).iter().collect::<Vec<_>>(), arguments);
    }
}
