"""Names of flags, settings, metrics and fields of INFO that a page speaks of, and what of them there is."""

import dataclasses
import pathlib
import re

# What no page has written by hand, or what is no text.
LEFT_OUT = re.compile(r"```.*?```|<!-- figures: .*?<!-- end -->", re.DOTALL)
CODE = re.compile(r"`([^`]+)`")
OURS = re.compile(r"--|annulus ")
FLAG = re.compile(r"--([a-z][a-z-]*)")
CARGO_FLAGS = {"release", "test", "all-features"}
METRIC = re.compile(r"\bannulus_[a-z_]+")
SETTING = re.compile(r"(?!redis-|annulus-)[a-z]+(?:-[a-z]+)+")
FIELD = re.compile(r"(?!annulus_)[a-z]+(?:_[a-z]+)+")


@dataclasses.dataclass(frozen=True)
class Known:
    """What the program says of itself: the help of all its commands, its metrics, and INFO with some answers like it."""

    help: str
    metrics: str
    info: str

    def lacks(self, code: str) -> list[str]:
        """The names in a piece of code that are none."""
        flags = set(FLAG.findall(self.help)) | CARGO_FLAGS
        missing = [f"--{name}" for name in FLAG.findall(code) if OURS.match(code) and name not in flags]
        missing += [name for name in METRIC.findall(code) if not re.search(rf"\b{name}\b", self.metrics)]
        if SETTING.fullmatch(code) and code not in flags and not re.search(rf"(?m)\b{code}\b", self.info):
            missing.append(code)
        if FIELD.fullmatch(code) and not re.search(rf"\b{code}[:=]", self.info):
            missing.append(code)
        return missing


def unknown(path: pathlib.Path, known: Known) -> list[str]:
    """The names on a page that the program does not know."""
    text = LEFT_OUT.sub("", path.read_text())
    return [f"{path.name}: {name}" for code in CODE.findall(text) for name in known.lacks(" ".join(code.split()))]
