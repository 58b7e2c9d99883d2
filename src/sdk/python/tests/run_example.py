"""`run_example.py EXAMPLE DRIVER` runs two files as one program.

It fails if the example defines a function that was never called.
"""

import sys
import threading
from collections.abc import Iterator
from pathlib import Path
from types import CodeType, FrameType


def functions(code: CodeType) -> Iterator[CodeType]:
    for constant in code.co_consts:
        if isinstance(constant, CodeType) and constant.co_name != "__annotate__":
            yield constant
            yield from functions(constant)


def main() -> None:
    example, driver = (compile(Path(path).read_text(), path, "exec") for path in sys.argv[1:])
    uncalled = {id(function): function for function in functions(example)}

    def record_call(frame: FrameType, *_: object) -> None:
        uncalled.pop(id(frame.f_code), None)

    sys.settrace(record_call)
    threading.settrace(record_call)
    namespace = {"__name__": "__main__"}
    exec(example, namespace)
    exec(driver, namespace)
    assert not uncalled, f"make test_manual.py call {list(uncalled.values())}"


if __name__ == "__main__":
    main()
