"""Generates commands from the grammar that a server publishes in `COMMAND` and `COMMAND DOCS`."""

import dataclasses

from harness import fuzz_values as values

MANY = 300
"""Repetitions of an argument in a wide command: more than fit in a byte."""


@dataclasses.dataclass
class Spec:
    """One command or subcommand of the server's table."""

    name: str
    """As the server spells it: `get`, `config|set`."""
    flags: list
    group: str
    arguments: list
    """Its argument tree: dicts with the fields of `COMMAND DOCS`."""


def discover(node):
    """Every command and subcommand of the server behind the `Resp` connection `node`, sorted by name."""
    specs = []

    def add(infos, docs):
        for info in infos:
            doc = _pairs(docs[info[0].decode()])
            specs.append(Spec(info[0].decode(), info[2], doc["group"].decode(), _tree(doc.get("arguments", []))))
            add(info[9], _pairs(doc.get("subcommands", [])))

    add(node.call("COMMAND"), _pairs(node.call("COMMAND", "DOCS")))
    return sorted(specs, key=lambda spec: spec.name)


def _pairs(flat):
    return {name.decode(): value for name, value in zip(flat[::2], flat[1::2])}


def _tree(arguments):
    return [
        {
            **{field: argument.get(field, b"").decode() for field in ("name", "type", "token")},
            "flags": argument.get("flags", []),
            "arguments": _tree(argument.get("arguments", [])),
        }
        for argument in map(_pairs, arguments)
    ]


def _tokens(tree):
    return [token for argument in tree for token in [argument["token"], *_tokens(argument["arguments"])] if token]


@dataclasses.dataclass
class Samples:
    """Valid arguments that only a running cluster can supply."""

    contexts: dict
    """A `VC.GET` context for each string key."""
    payloads: dict
    """The `DUMP` payload of each small key."""
    nodes: list
    """Node ids."""
    settings: list
    """The names of all settings."""


class Generator:
    """Makes commands with the random source `rng`. Most follow their grammar; some are then mutated."""

    def __init__(self, rng, samples):
        self.rng, self.samples = rng, samples
        self.spec, self.edge_share, self.repeats, self.last_key = None, 0.0, 1, ""
        self.focus = []
        """If not empty, the keys that nearly all commands get."""

    def command(self, spec):
        """The words of one request for `spec`."""
        rng = self.rng
        # One count for all repeated arguments, so that `numkeys`, keys, weights and stream ids agree.
        self.spec, self.edge_share, self.repeats = spec, rng.choice([0, 0.15, 0.3, 0.6]), rng.choice([1, 1, 1, 2, 2, 3, 20])
        if self.edge_share == 0 and rng.random() < 0.02:
            self.repeats = MANY
        words = self._sequence(spec.arguments)
        while rng.random() < 0.15:
            self._mutate(words)
        return spec.name.split("|") + words

    def key(self, group=None):
        """A key: mostly one that suits commands of `group`."""
        rng, draw = self.rng, self.rng.random()
        keys = values.keys_for(rng, group)
        if self.focus and draw > 0.05:
            self.last_key = rng.choice(self.focus)
        elif draw > 0.1 or not self.last_key:
            self.last_key = rng.choice(values.ODD_KEYS if draw < 0.2 else list(keys) if keys and draw > 0.35 else values.ALL_KEYS)
        return self.last_key

    def _sequence(self, arguments):
        words = []
        for argument in arguments:
            is_repeated = "multiple" in argument["flags"]
            if "optional" not in argument["flags"] or self.rng.random() < (0.7 if is_repeated else 0.4):
                words += self._argument(argument)
        return words

    def _argument(self, argument):
        words = [argument["token"]] if argument["token"] else []
        # The grammar does not say whether a token is repeated with its value.
        repeated_token = words[:] if self.rng.random() < 0.5 and argument["token"] != "WEIGHTS" else []
        for index in range(self.repeats if "multiple" in argument["flags"] else 1):
            words += repeated_token if index else []
            if argument["type"] == "oneof":
                words += self._argument(self.rng.choice(argument["arguments"]))
            elif argument["type"] == "block":
                words += self._sequence(argument["arguments"])
            elif argument["type"] != "pure-token":
                words.append(self._value(argument["name"], argument["type"]))
        return words

    def _value(self, name, kind):
        if kind == "key":
            return self.key(self.spec.group)
        rng, samples = self.rng, self.samples
        is_edge = rng.random() < self.edge_share
        if name in ("serialized-value", "rows"):
            payload = rng.choice(list(samples.payloads.values()))
            return values.damaged_payload(rng, payload) if rng.random() < 0.6 else payload
        if name == "context":
            context = samples.contexts.get(self.last_key, b"")
            return rng.choice([context[:-1], context + b"A", samples.contexts["siblings"]] if is_edge else [context, b""])
        pools = {
            "numkeys": ([self.repeats], values.INTEGERS[1]),
            "parameter": (samples.settings, values.PATTERNS[1]),
            **dict.fromkeys(["node", "node-id"], (samples.nodes, values.STRINGS[1])),
        }
        pool = values.BY_COMMAND.get((self.spec.name, name)) or values.BY_COMMAND.get((self.spec.group, name))
        pool = pool or pools.get(name) or values.BY_NAME.get(name)
        ordinary, edges = pool or values.BY_TYPE.get(kind, values.STRINGS)
        return rng.choice(edges if is_edge else ordinary)

    def _mutate(self, words):
        """Breaks the grammar: drops, repeats, swaps or inserts words."""
        rng = self.rng
        at, other = rng.randint(0, len(words)), rng.randint(0, len(words))
        keywords = _tokens(self.spec.arguments) or ["NX"]
        pool = rng.choice([keywords] * 3 + [values.INTEGERS[1], values.DOUBLES[1], values.STRINGS[1], values.ALL_KEYS])
        match rng.randrange(6):
            case 0:
                del words[at:]
            case 1:
                del words[at : at + 1]
            case 2:
                words += words[at : at + 3]
            case 3:
                words[at:at] = [words.pop(other)] if other < len(words) else []
            case 4:
                words.insert(at, rng.choice(pool))
            case _:
                words[at : at + 1] = [rng.choice(pool)]
