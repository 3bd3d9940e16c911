"""What the options of benchmarks may be: types for argparse."""

import argparse
import shutil


def program(path):
    """A program that is there."""
    if not shutil.which(path):
        raise argparse.ArgumentTypeError(f"{path} is no program (`make build` builds gyre)")
    return path


def positive(text):
    """A whole number from 1 on."""
    if not text.isdecimal() or int(text) < 1:
        raise argparse.ArgumentTypeError(f"{text} is no number from 1 on")
    return int(text)


def positives(text):
    """Some, with commas."""
    return [positive(word) for word in text.split(",")]


def some_of(known):
    """The type of a list of names that are `known`, with commas."""

    def names(text):
        words = text.lower().split(",")
        if unknown := [word for word in words if word not in known]:
            raise argparse.ArgumentTypeError(f"{', '.join(unknown)}: not one of {', '.join(known)}")
        return words

    return names
