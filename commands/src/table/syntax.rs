//! Defines and parses the notation in which the command table describes arguments. The parser produces the
//! tree of arguments that `COMMAND DOCS` shows.
//!
//! ```text
//! list   = item { " " item }
//! item   = ( "[" item "]" | [ TOKEN " " ] value ) [ "..." ]
//! value  = name [ ":" type ]          one value of the given type
//!        | name ":<" item { "|" item } ">"       exactly one of the items
//!        | name ":(" list ")"                    all items of the list
//!        | TOKEN                                 a literal keyword
//! ```
//!
//! A value without a type is a string, unless its name is `key` or `pattern`, in which case the name is also
//! its type. Brackets mark an optional item, and a trailing `...` marks one that may repeat. An uppercase
//! word (`TOKEN` in the grammar) is a literal keyword, which either stands alone or introduces the value
//! after it. Example: `key seconds:integer [condition:<NX|XX|GT|LT>]`.

/// One argument of a command.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Argument<'s> {
    pub(crate) name: &'s str,
    pub(crate) kind: ArgumentKind<'s>,
    /// The keyword that precedes the argument, if any. For [`ArgumentKind::PureToken`], the keyword is the
    /// whole argument. `COMMAND DOCS` calls a keyword a token.
    pub(crate) token: Option<&'s str>,
    pub(crate) is_optional: bool,
    /// Whether the argument may be repeated.
    pub(crate) is_repeatable: bool,
}

/// The kind of an argument.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum ArgumentKind<'s> {
    /// A value of the given type, such as `string`, `integer` or `key`.
    Value(&'s str),
    /// A keyword without a value.
    PureToken,
    /// A choice of exactly one of these arguments.
    OneOf(Vec<Argument<'s>>),
    /// A sequence of arguments that belong together.
    Block(Vec<Argument<'s>>),
}

/// Parses `text`; `None` if it is malformed. A test checks that every entry of the command table parses.
pub(crate) fn parse(text: &str) -> Option<Vec<Argument<'_>>> {
    let mut parser = Parser { remaining: text };
    let list = if text.is_empty() { Vec::new() } else { parser.list(" ")? };
    parser.remaining.is_empty().then_some(list)
}

struct Parser<'s> {
    remaining: &'s str,
}

impl<'s> Parser<'s> {
    /// Consumes `prefix` if the remaining text starts with it, and returns whether it did.
    fn consume(&mut self, prefix: &str) -> bool {
        let remaining = self.remaining.strip_prefix(prefix);
        self.remaining = remaining.unwrap_or(self.remaining);
        remaining.is_some()
    }

    fn list(&mut self, separator: &str) -> Option<Vec<Argument<'s>>> {
        let mut items = vec![self.item()?];
        while self.consume(separator) {
            items.push(self.item()?);
        }
        Some(items)
    }

    fn item(&mut self) -> Option<Argument<'s>> {
        let mut argument = if self.consume("[") {
            let argument = self.item()?;
            if !self.consume("]") {
                return None;
            }
            Argument { is_optional: true, ..argument }
        } else {
            self.value()?
        };
        argument.is_repeatable |= self.consume("...");
        Some(argument)
    }

    fn value(&mut self) -> Option<Argument<'s>> {
        let word = self.word()?;
        if is_token(word) {
            // If a lowercase word follows, it is the value that the keyword introduces.
            let has_value = self
                .remaining
                .strip_prefix(' ')
                .is_some_and(|remaining| remaining.starts_with(|c: char| c.is_ascii_lowercase()));
            if has_value && self.consume(" ") {
                let value = self.value()?;
                return Some(Argument { token: Some(word), ..value });
            }
            return Some(argument(word, ArgumentKind::PureToken, Some(word)));
        }
        let kind = if self.consume(":<") {
            ArgumentKind::OneOf(self.list("|")?).require_closing_bracket(self.consume(">"))?
        } else if self.consume(":(") {
            ArgumentKind::Block(self.list(" ")?).require_closing_bracket(self.consume(")"))?
        } else if self.consume(":") {
            ArgumentKind::Value(self.word()?)
        } else {
            ArgumentKind::Value(if matches!(word, "key" | "pattern") { word } else { "string" })
        };
        Some(argument(word, kind, None))
    }

    fn word(&mut self) -> Option<&'s str> {
        let end = self
            .remaining
            .find([' ', ':', '|', '<', '>', '(', ')', '[', ']', '.'])
            .unwrap_or(self.remaining.len());
        let (word, remaining) = self.remaining.split_at_checked(end)?;
        self.remaining = remaining;
        (!word.is_empty()).then_some(word)
    }
}

impl ArgumentKind<'_> {
    /// Returns `self` if `has_closing_bracket` is set, and otherwise `None`, which makes the parse fail.
    fn require_closing_bracket(self, has_closing_bracket: bool) -> Option<Self> {
        has_closing_bracket.then_some(self)
    }
}

fn argument<'s>(name: &'s str, kind: ArgumentKind<'s>, token: Option<&'s str>) -> Argument<'s> {
    Argument { name, kind, token, is_optional: false, is_repeatable: false }
}

fn is_token(word: &str) -> bool {
    word.starts_with(|c: char| c.is_ascii_uppercase())
}

/// Formats the arguments as in Redis's documentation: `key value [NX|XX] [GET]`.
pub(crate) fn display(arguments: &[Argument<'_>]) -> String {
    join(arguments, " ")
}

fn join(arguments: &[Argument<'_>], separator: &str) -> String {
    arguments.iter().map(display_one).collect::<Vec<_>>().join(separator)
}

fn display_one(argument: &Argument<'_>) -> String {
    let body = match &argument.kind {
        ArgumentKind::PureToken => String::new(),
        ArgumentKind::Value(_) => argument.name.to_owned(),
        ArgumentKind::OneOf(choices) if argument.is_optional => join(choices, "|"),
        ArgumentKind::OneOf(choices) => format!("<{}>", join(choices, "|")),
        ArgumentKind::Block(items) => display(items),
    };
    let text = match argument.token {
        Some(token) if body.is_empty() => token.to_owned(),
        Some(token) => format!("{token} {body}"),
        None => body.clone(),
    };
    match (argument.is_repeatable, argument.is_optional) {
        (false, false) => text,
        (false, true) => format!("[{text}]"),
        (true, false) => format!("{text} [{body} ...]"),
        (true, true) => format!("[{text} ...]"),
    }
}

#[cfg(test)]
mod tests {
    use super::{ArgumentKind, display, parse};

    #[test]
    fn the_syntax_parses_into_an_argument_tree() {
        let tree = parse("key value [condition:<NX|XX>] [GET] [EX seconds:integer]").unwrap();
        assert_eq!(tree.len(), 5);
        assert_eq!((tree[0].name, &tree[0].kind), ("key", &ArgumentKind::Value("key")));
        assert_eq!((tree[1].name, &tree[1].kind), ("value", &ArgumentKind::Value("string")));
        assert!(
            tree[2].is_optional
                && matches!(&tree[2].kind, ArgumentKind::OneOf(choices) if choices.len() == 2)
        );
        assert_eq!((tree[3].token, &tree[3].kind), (Some("GET"), &ArgumentKind::PureToken));
        assert_eq!(
            (tree[4].token, tree[4].name, &tree[4].kind),
            (Some("EX"), "seconds", &ArgumentKind::Value("integer"))
        );
    }

    #[test]
    fn an_ellipsis_applies_to_the_preceding_item() {
        let tree = parse("key... pair:(field value)... [word...]").unwrap();
        assert!(tree.iter().all(|argument| argument.is_repeatable));
        assert!(tree[2].is_optional);
        assert_eq!(display(&tree), "key [key ...] field value [field value ...] [word ...]");
        assert_eq!(display(&parse("RECOVER node...").unwrap()), "RECOVER node [node ...]");
    }

    #[test]
    fn malformed_syntax_is_rejected() {
        for text in ["[key", "a:<B|C", "a:(b c", "key  value", "a:", "]", "a]"] {
            assert_eq!(parse(text), None, "{text}");
        }
        assert_eq!(parse(""), Some(Vec::new()));
    }

    #[test]
    fn display_formats_choices_and_optional_arguments() {
        let tree = parse("key [condition:<NX|XX>] mode:<ON|OFF> [LIMIT range:(offset count)]").unwrap();
        assert_eq!(display(&tree), "key [NX|XX] <ON|OFF> [LIMIT offset count]");
    }
}
