"""Generates the parts of a package that follow from the source. tools/package calls it in the repository's root.

generate.py programs          the names of the product's programs
generate.py licenses TARGET   the licences of the crates in these programs
generate.py manual PROGRAM    a man page, from the help texts of the program at this path
"""

import json
import os
import re
import subprocess
import sys
import time
from pathlib import Path


def output(*command):
    # The help texts show the values of XSAN's variables.
    environment = {name: value for name, value in os.environ.items() if not name.startswith("XSAN_")}
    return subprocess.run(command, check=True, stdout=subprocess.PIPE, encoding="utf-8", env=environment).stdout


def metadata(*options):
    return json.loads(output("cargo", "metadata", "--format-version=1", "--locked", *options))


def programs():
    workspace = metadata("--no-deps")
    for package in workspace["packages"]:
        if package["id"] in workspace["workspace_default_members"]:
            yield from (target["name"] for target in package["targets"] if "bin" in target["kind"])


def licenses(target):
    tree = output("cargo", "tree", "--locked", "--edges=normal,no-proc-macro", "--prefix=none", "--target", target)
    used = {" ".join(line.split()[:2]) for line in tree.splitlines()}
    texts = {}
    yield "The programs of XSAN contain these crates.\n"
    for package in metadata("--filter-platform", target)["packages"]:
        crate = f"{package['name']} v{package['version']}"
        if crate not in used or not package["source"]:
            continue
        yield f"{crate}: {package['license']}"
        for path in sorted(Path(package["manifest_path"]).parent.rglob("*")):
            if path.is_file() and path.suffix != ".rs" and re.match("licen[sc]e|copying|notice", path.name.lower()):
                texts.setdefault(path.read_text("utf-8", "replace").strip(), []).append(crate)
    for text, crates in texts.items():
        yield f"\n======== {', '.join(dict.fromkeys(crates))}\n\n{text}"


def escape(text):
    text = text.replace("\\", "\\e").replace("-", "\\-").replace("'", "\\(aq")
    return "\\&" + re.sub(r"[^\x00-\x7f]", lambda match: f"\\[u{ord(match[0]):04X}]", text)


def sections(help_text):
    """Splits a help text of clap at its headings. The description has the heading None."""
    found = [(None, [])]
    for line in help_text.splitlines():
        heading = re.fullmatch(r"(Usage): (.*)|([A-Z][\w ]{0,30}):", line)
        if heading:
            found.append((heading[1] or heading[3], [heading[2]] if heading[2] else []))
        else:
            found[-1][1].append(line.rstrip())
    return found


def entries(lines):
    """Returns the terms of a list of commands, arguments or options, each with its paragraphs."""
    found = []
    for line in filter(None, lines):
        if re.match(r" {2}\S| {6}--", line):
            term, _, text = line.strip().partition("  ")
            found.append((term, [text.strip()] if text else []))
        else:
            found[-1][1].append(line.strip())
    return found


def describe(command, inherited):
    """Yields the text of a command and of its subcommands. Options of the levels above are left out."""
    is_top = len(command) == 1
    names, options = [], []
    if not is_top:
        yield ".SS " + escape(" ".join([Path(command[0]).name, *command[1:]]))
    parts = sections(output(*command, "--help"))
    for heading, lines in sorted(parts, key=lambda part: part[0] != "Usage"):
        if heading in ("Commands", "Arguments") or (heading or "").lower().endswith("options"):
            listed = [entry for entry in entries(lines) if entry not in inherited and entry[0] != "help"]
            listed = [entry for entry in listed if is_top or entry[0] != "-h, --help"]
            if heading == "Commands":
                names += [term for term, _ in listed]
            elif heading != "Arguments":
                options += listed
            body = [f".TP\n\\fB{escape(term)}\\fR\n" + "\n.br\n".join(map(escape, text)) for term, text in listed]
        elif heading is None:
            body = [".PP\n" + escape(line) for line in lines if line]
        elif heading == "Usage":
            body = [f".PP\n\\fB{escape(line.strip())}\\fR" for line in lines if line]
        else:
            # Examples and tables keep their columns. Lines that are too long for the terminal are wrapped.
            body = [f".PP\n{escape(heading)}:"] * (not is_top) + [".br\n" + escape(line) for line in lines if line]
        if body and is_top:
            yield ".SH " + {None: "DESCRIPTION", "Usage": "SYNOPSIS"}.get(heading, heading).upper()
        yield from body
    if names and is_top:
        yield ".SH COMMANDS IN DETAIL"
    for name in names:
        yield from describe([*command, name], inherited + options)


def manual(path):
    name = Path(path).name
    version = output(path, "--version").split()[-1]
    day = time.strftime("%Y-%m-%d", time.gmtime(int(os.environ["SOURCE_DATE_EPOCH"])))
    summary = re.split(r"\.( |$)", output(path, "-h").splitlines()[0])[0]
    yield f'.TH {name.upper()} 1 {day} "XSAN {version}" "XSAN manual"\n.ad l\n.nh'
    yield f".SH NAME\n{name} \\- {summary}"
    yield from describe([path], [])
    yield ".SH SEE ALSO\nThe manual is in /usr/share/doc/xsan."


if __name__ == "__main__":
    job = {"programs": programs, "licenses": licenses, "manual": manual}[sys.argv[1]]
    sys.stdout.buffer.write(("\n".join(job(*sys.argv[2:])) + "\n").encode())
