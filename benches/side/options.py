"""Argument types for the benchmarks' command lines (argparse)."""

import argparse
import shutil


def program(path):
    """Accepts the name or path of an executable."""
    if not shutil.which(path):
        raise argparse.ArgumentTypeError(f"{path} is not an executable (`make build` builds gyre)")
    return path


def positive(text):
    """Parses a positive integer."""
    if not text.isdecimal() or int(text) < 1:
        raise argparse.ArgumentTypeError(f"{text} is not a positive integer")
    return int(text)


def positives(text):
    """Parses a comma-separated list of positive integers."""
    return [positive(item) for item in text.split(",")]


def some_of(choices):
    """Returns a parser for a comma-separated list of names from `choices`."""

    def names(text):
        items = text.lower().split(",")
        if unknown := [item for item in items if item not in choices]:
            raise argparse.ArgumentTypeError(f"{', '.join(unknown)}: not one of {', '.join(choices)}")
        return items

    return names
