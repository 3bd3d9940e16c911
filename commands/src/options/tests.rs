//! Tests of which options are accepted, and of the errors for invalid ones.

use super::*;

const NOW: UnixMillis = UnixMillis(1_000_000);

fn split_args(text: &'static str) -> impl Iterator<Item = &'static [u8]> {
    text.split(' ').filter(|arg| !arg.is_empty()).map(str::as_bytes)
}

fn set_options(text: &'static str) -> Result<SetOptions<'static>, CommandError> {
    parse_set(split_args(text), NOW)
}

fn expires_at(millis: u64) -> ExpiryChange {
    ExpiryChange::At(UnixMillis(millis))
}

#[test]
fn set_options_combine_as_in_redis() {
    assert_eq!(set_options(""), Ok(SetOptions::default()));
    assert_eq!(
        set_options("nX Ex 10 gEt"),
        Ok(SetOptions {
            condition: SetCondition::Nx,
            expiry: expires_at(1_010_000),
            get: true,
            ..SetOptions::default()
        })
    );
    assert_eq!(set_options("px 5").unwrap().expiry, expires_at(1_000_005));
    assert_eq!(set_options("exat 5 xx").unwrap().expiry, expires_at(5_000));
    assert_eq!(set_options("pxat 5").unwrap().expiry, expires_at(5));
    assert_eq!(set_options("keepttl").unwrap().expiry, ExpiryChange::Keep);
    assert_eq!(set_options("ex 5 ex 6").unwrap().expiry, expires_at(1_006_000));
    for text in
        ["nx xx", "xx nx", "ex", "ex 5 px 5", "ex 5 keepttl", "keepttl ex 5", "persist", "foo", "ex abc zz"]
    {
        assert_eq!(set_options(text), Err(CommandError::SYNTAX), "{text}");
    }
}

#[test]
fn set_rejects_expiry_times_that_are_not_positive_or_overflow() {
    let invalid = || Err(CommandError::text("ERR invalid expire time in 'set' command"));
    for text in ["ex 0", "ex -1", "px 0", "pxat -5", "ex 9223372036854775807", "px 9223372036854775807"] {
        assert_eq!(set_options(text), invalid(), "{text}");
    }
    assert_eq!(set_options("exat 9223372036854775").unwrap().expiry, expires_at(9_223_372_036_854_775_000));
    for text in ["ex 1.5", "ex abc", "px 99999999999999999999"] {
        assert_eq!(set_options(text), Err(CommandError::NOT_AN_INTEGER), "{text}");
    }
}

#[test]
fn getex_accepts_one_expiry_option() {
    let getex = |text| parse_getex(split_args(text), NOW).flatten();
    assert_eq!(getex(""), Ok(ExpiryChange::Keep));
    assert_eq!(getex("persist"), Ok(ExpiryChange::Clear));
    assert_eq!(getex("PX 7"), Ok(expires_at(1_000_007)));
    for text in ["persist ex 5", "ex 5 persist", "ex 5 exat 5", "nx", "keepttl", "ex"] {
        assert_eq!(getex(text), Err(CommandError::SYNTAX), "{text}");
    }
    assert_eq!(getex("ex 0"), Err(CommandError::text("ERR invalid expire time in 'getex' command")));
}

#[test]
fn expire_accepts_times_in_the_past_and_compatible_conditions() {
    let expire = |time: &str, text| {
        parse_expire_command(time.as_bytes(), split_args(text), TimeFormat::SECONDS, NOW, "expire")
    };
    assert_eq!(expire("10", ""), Ok((UnixMillis(1_010_000), ExpireCondition::Always)));
    assert_eq!(expire("-10", "gt"), Ok((UnixMillis(990_000), ExpireCondition::Gt)));
    assert_eq!(expire("-99999999", "nx"), Ok((UnixMillis(0), ExpireCondition::Nx)));
    assert_eq!(expire("1", "xx lt").unwrap().1, ExpireCondition::XxLt);
    assert_eq!(expire("1", "gt xx").unwrap().1, ExpireCondition::Gt);
    assert_eq!(expire("1", "nx nx").unwrap().1, ExpireCondition::Nx);
    for text in ["nx xx", "gt nx", "nx lt gt"] {
        assert_eq!(expire("1", text), Err(NX_CONFLICT), "{text}");
    }
    assert_eq!(expire("1", "lt gt"), Err(GT_LT_CONFLICT));
    for option in ["foo", "foo\0\r\nbar"] {
        assert_eq!(expire("1", option), Err(CommandError::text("ERR Unsupported option foo")), "{option:?}");
    }
    let invalid = Err(CommandError::text("ERR invalid expire time in 'expire' command"));
    assert_eq!(expire("9223372036854775807", ""), invalid);
    assert_eq!(expire("-9223372036854775808", ""), invalid);
    assert_eq!(expire("1e3", ""), Err(CommandError::NOT_AN_INTEGER));
}

#[test]
fn out_of_range_offsets_and_bit_values_are_rejected() {
    assert_eq!(parse_offset(b"5"), Ok(5));
    assert_eq!(parse_offset(b"-1"), Err(BAD_OFFSET));
    assert_eq!(parse_offset(b"x"), Err(CommandError::NOT_AN_INTEGER));
    assert_eq!(parse_bit_offset(b"4294967295", 512 << 20), Ok(4_294_967_295));
    for text in [&b"4294967296"[..], b"-1", b"x", b""] {
        assert_eq!(parse_bit_offset(text, 512 << 20), Err(BAD_BIT_OFFSET));
    }
    assert_eq!(parse_bit_offset(b"4294967296", 1 << 30), Ok(4_294_967_296));
    assert_eq!((parse_bit(b"1"), parse_bit(b"2"), parse_bit(b"01")), (Ok(true), Err(BAD_BIT), Err(BAD_BIT)));
}

#[test]
fn database_numbers_and_the_options_of_copy_are_validated() {
    assert_eq!(parse_database(b"15", 16), Ok(15));
    assert_eq!(parse_database(b"16", 16), Err(BAD_DATABASE));
    assert_eq!(parse_database(b"-1", 16), Err(BAD_DATABASE));
    assert_eq!(parse_database(b"4294967296", 16), Err(OUT_OF_I32_RANGE));
    let copy = |text| parse_copy(split_args(text), 16);
    assert_eq!(copy("db 3 REPLACE"), Ok(CopyOptions { db: Some(3), replace: true }));
    assert_eq!(copy("db"), Err(CommandError::SYNTAX));
    assert_eq!(copy("nx"), Err(CommandError::SYNTAX));
}

#[test]
fn the_options_and_the_cursor_of_scan_are_validated() {
    let options = parse_scan(split_args("count 100 match a* type string")).unwrap();
    assert_eq!(options, ScanOptions { pattern: Some(b"a*"), count: 100, type_name: Some(b"string") });
    for text in ["count 0", "count -1", "count", "foo 1", "match"] {
        assert_eq!(parse_scan(split_args(text)), Err(CommandError::SYNTAX), "{text}");
    }
    assert_eq!(parse_scan(split_args("count x")), Err(CommandError::NOT_AN_INTEGER));
    assert_eq!(parse_cursor(b"18446744073709551615"), Ok(u64::MAX));
    assert_eq!(
        (parse_cursor(b""), parse_cursor(b"-1"), parse_cursor(b"+7")),
        (Err(BAD_CURSOR), Err(BAD_CURSOR), Ok(7))
    );
    for text in [&b"x"[..], b"-", b"1 ", b"1x", b"18446744073709551616"] {
        assert_eq!(parse_cursor(text), Err(BAD_CURSOR));
    }
}
