"""Argument types for the benchmarks' command lines (argparse)."""

import argparse
import shutil


def executable(path):
    """Accepts the name or path of an executable."""
    if not shutil.which(path):
        raise argparse.ArgumentTypeError(f"{path} is not an executable (`make build` builds gyre)")
    return path


def positive_int(text):
    """Parses a positive integer."""
    if not text.isdecimal() or int(text) < 1:
        raise argparse.ArgumentTypeError(f"{text} is not a positive integer")
    return int(text)


def positive_int_list(text):
    """Parses a comma-separated list of positive integers."""
    return [positive_int(item) for item in text.split(",")]


def list_of_choices(choices):
    """Returns a parser for a comma-separated list of names from `choices`."""

    def parse_list(text):
        items = text.lower().split(",")
        if unknown_items := [item for item in items if item not in choices]:
            raise argparse.ArgumentTypeError(f"invalid choice: {', '.join(unknown_items)} (choose from {', '.join(choices)})")
        return items

    return parse_list
