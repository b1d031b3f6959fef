"""Describes the public names and signatures of the package from its source, and compares two descriptions.

`python interface.py ROOT FOLDER` records the client of the repository at ROOT, for `scripts/record-interfaces`.
"""

from __future__ import annotations

import ast
import re
import sys
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path

Listing = dict[str, set[str]]
"""What programs may rely on: facts by subject, such as the parameters of each method."""
Function = ast.FunctionDef | ast.AsyncFunctionDef

MODULES = ["tombolo", "tombolo.asyncio", "tombolo.errors"]
REFERENCE = "docs/reference/python.md"
PAGES = ["docs/develop/python.md", REFERENCE, "clients/python/README.md", "README.md"]
SEPARATOR = " | "
# The beginning of a fact that is a demand on programs, such as a parameter without a default.
NEEDS = "needs "


def is_public(name: str) -> bool:
    return not name.startswith("_") or name.endswith("__")


def defined_name(node: ast.stmt) -> str | None:
    match node:
        case ast.ClassDef(name=name) | ast.FunctionDef(name=name) | ast.AsyncFunctionDef(name=name):
            return name
        case ast.AnnAssign(target=ast.Name(id=name)) | ast.Assign(targets=[ast.Name(id=name)]):
            return name
    return None


class Package:
    def __init__(self, source: Path) -> None:
        # The definitions of each module, and the origins of the names that it imports.
        self.definitions: dict[str, dict[str, ast.stmt]] = {}
        self.imports: dict[tuple[str, str], tuple[str, str]] = {}
        for file in sorted((source / "tombolo").rglob("*.py")):
            parts = file.relative_to(source).with_suffix("").parts
            module, tree = ".".join(parts).removesuffix(".__init__"), ast.parse(file.read_text())
            self.definitions[module] = {name: node for node in tree.body if (name := defined_name(node))}
            for node in ast.walk(tree):
                if isinstance(node, ast.ImportFrom) and node.level:
                    origin = ".".join(filter(None, [*parts[: -node.level], node.module]))
                    self.imports |= {(module, it.asname or it.name): (origin, it.name) for it in node.names}
        exported = [self.find(module, name) for module in MODULES for name in self.exports(module)]
        self.exported = {found[1] for found in exported if found}

    def find(self, module: str, name: str) -> tuple[str, ast.stmt] | None:
        """The definition of a name, with its module. `None` if it is not a part of the package."""
        for _ in self.definitions:
            if node := self.definitions.get(module, {}).get(name):
                return module, node
            if (module, name) not in self.imports:
                break
            module, name = self.imports[module, name]
        return None

    def exports(self, module: str) -> list[str]:
        definitions = self.definitions.get(module, {})
        if isinstance(listed := definitions.get("__all__"), ast.Assign):
            return [name for name in ast.literal_eval(listed.value) if self.find(module, name)]
        return list(filter(is_public, definitions))

    def lineage(self, module: str, node: ast.ClassDef) -> Iterator[tuple[str, ast.ClassDef]]:
        """The bases of a class within the package, and last the class itself."""
        for base in reversed(node.bases):
            found = self.find(module, ast.unparse(base))
            if found and isinstance(found[1], ast.ClassDef):
                yield from self.lineage(found[0], found[1])
        yield module, node

    def choices(self, module: str, annotation: ast.expr | None) -> list[str]:
        """The members of a union, so that a parameter may accept more."""
        match annotation:
            case None:
                return ["Any"]
            case ast.BinOp(left=left, right=right):
                return self.choices(module, left) + self.choices(module, right)
            case ast.Subscript(value=ast.Name(id="Literal"), slice=ast.Tuple(elts=values)):
                return [f"Literal[{ast.unparse(value)}]" for value in values]
            case ast.Constant(value=str(text)):
                return self.choices(module, ast.parse(text, mode="eval").body)
            case ast.Name(id=name) if (found := self.find(module, name)) and isinstance(found[1], ast.AnnAssign):
                return self.choices(found[0], found[1].value)
        return [ast.unparse(annotation).replace(SEPARATOR, "|")]

    def is_internal(self, module: str, annotation: ast.expr | None) -> bool:
        """Whether programs cannot name the type."""
        if annotation is None or ast.unparse(annotation).startswith("Unpack["):
            return False
        names = [it.id for it in ast.walk(annotation) if isinstance(it, ast.Name)]
        found = [it[1] for name in names if (it := self.find(module, name))]
        is_hidden = any(isinstance(node, ast.ClassDef) and node not in self.exported for node in found)
        return is_hidden or any(name.endswith("_pb2") for name in names)

    def fields(self, module: str, node: ast.ClassDef) -> Iterator[tuple[str, str, ast.AnnAssign]]:
        """The annotated names of a class, each with its module."""
        for owner, base in self.lineage(module, node):
            for field in base.body:
                if isinstance(field, ast.AnnAssign) and is_public(name := ast.unparse(field.target)):
                    yield owner, name, field

    def function(self, module: str, node: Function) -> Iterator[str]:
        arguments = node.args
        decorators = [ast.unparse(it).split(".")[-1] for it in node.decorator_list]
        yield " ".join([*decorators, "async def" if isinstance(node, ast.AsyncFunctionDef) else "def"])
        yield "returns " + "|".join(sorted(self.choices(module, node.returns)))
        positional = [it for it in arguments.posonlyargs + arguments.args if it.arg not in ("self", "cls")]
        required = positional[: len(positional) - len(arguments.defaults)]
        required += [it for it, default in zip(arguments.kwonlyargs, arguments.kw_defaults, strict=True) if not default]
        yield from (f"{it.arg} at {position}" for position, it in enumerate(positional))
        yield from (NEEDS + it.arg for it in required)
        yield from (f"{it.arg} by name" for it in positional if it not in arguments.posonlyargs)
        named = [(module, it.arg, it.annotation) for it in positional + arguments.kwonlyargs]
        if arguments.vararg:
            named.append((module, "*", arguments.vararg.annotation))
        match arguments.kwarg:
            case ast.arg(annotation=ast.Subscript(value=ast.Name(id="Unpack"), slice=ast.Name(id=options))):
                found = self.find(module, options)
                assert found, options
                assert isinstance(found[1], ast.ClassDef), options
                named += [(owner, name, field.annotation) for owner, name, field in self.fields(found[0], found[1])]
            case ast.arg(annotation=annotation):
                named.append((module, "**", annotation))
        for owner, name, annotation in named:
            yield from (f"{name}: {choice}" for choice in self.choices(owner, annotation))

    def add_class(self, listing: Listing, subject: str, module: str, node: ast.ClassDef) -> None:
        facts, methods = listing[subject], {}
        for owner, base in self.lineage(module, node):
            if base in self.exported:
                facts.add("class" if base is node else f"is {base.name}")
            facts |= {f"is {name}" for name in map(ast.unparse, base.bases) if not self.find(owner, name)}
            methods |= {it.name: (owner, it) for it in base.body if isinstance(it, Function) and is_public(it.name)}
            for it in ast.walk(base):
                match it:
                    case ast.Attribute(value=ast.Name(id="self"), attr=name, ctx=ast.Store()) if is_public(name):
                        facts.add(f"has {name}")
        is_record = "is NamedTuple" in facts or any("dataclass" in ast.unparse(it) for it in node.decorator_list)
        for position, (owner, name, field) in enumerate(self.fields(module, node)):
            if not self.is_internal(owner, field.annotation):
                facts |= {f"has {name}", *(f"{name}: {it}" for it in self.choices(owner, field.annotation))}
                if is_record:
                    facts.add(f"{name} at {position}")
                    default = ast.unparse(field.value) if field.value else "field()"
                    if default.startswith("field(") and "default" not in default:
                        facts.add(NEEDS + name)
        for name, (owner, method) in methods.items():
            parameters = [it for it in ast.walk(method.args) if isinstance(it, ast.arg)]
            if not any(self.is_internal(owner, it) for it in [method.returns, *(it.annotation for it in parameters)]):
                listing[f"{subject}.{name}"].update(self.function(owner, method))


def describe(root: Path) -> Listing:
    package = Package(root / "clients" / "python" / "src")
    listing: Listing = defaultdict(set)
    # A name that two modules export is described once.
    described: set[ast.stmt] = set()
    for module in MODULES:
        for name in package.exports(module):
            listing[module].add(name)
            found, subject = package.find(module, name), f"{module}.{name}"
            if not found or found[1] in described:
                continue
            owner, node = found
            described.add(node)
            if isinstance(node, ast.ClassDef):
                package.add_class(listing, subject, owner, node)
            elif isinstance(node, Function):
                listing[subject].update(package.function(owner, node))
            elif isinstance(node, ast.AnnAssign):
                listing[subject].update(package.choices(owner, node.value))
    return dict(listing)


def render(listing: Listing) -> str:
    return "".join(SEPARATOR.join([subject, *sorted(facts)]) + "\n" for subject, facts in sorted(listing.items()))


def parse(text: str) -> Listing:
    rows = [line.split(SEPARATOR) for line in text.splitlines() if not line.startswith("#")]
    return {subject: set(facts) for subject, *facts in rows}


def breaks(released: Listing, current: Listing) -> list[str]:
    """The changes since a release that are not additions."""
    found = []
    for subject, facts in released.items():
        now = current.get(subject, set())
        found += [subject + SEPARATOR + it for it in facts - now if not it.startswith(NEEDS)]
        found += [subject + SEPARATOR + it for it in now - facts if it.startswith(NEEDS)]
    return sorted(found)


def examples(root: Path) -> str:
    """The examples in the documentation, as one program."""
    texts = [(root / page).read_text() for page in PAGES]
    return "\n".join(it for text in texts for it in re.findall(r"^```python\n(.*?)^```", text, re.S | re.M))


if __name__ == "__main__":
    root, folder = map(Path, sys.argv[1:])
    header = "# Generated by scripts/record-interfaces.\n"
    (folder / "python.txt").write_text(header + render(describe(root)))
    (folder / "examples.py").write_text(header + "# ruff: noqa\n# fmt: off\n" + examples(root))
