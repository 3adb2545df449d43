"""The standard library changes only at the first transaction, so each test has a new process."""

from textwrap import dedent

import pytest

import dfs
from support import run_script

LIBRARIES = {
    "gevent": """
        from gevent import monkey
        monkey.patch_all()
    """,
    "sentry": """
        import sentry_sdk.transport
        class Nowhere(sentry_sdk.transport.Transport):
            def capture_envelope(self, envelope):
                pass
        sentry_sdk.init(transport=Nowhere, auto_enabling_integrations=False)
    """,
    "opentelemetry": """
        from opentelemetry.instrumentation.threading import ThreadingInstrumentor
        ThreadingInstrumentor().instrument()
    """,
    "dfs": """
        import dfs
        with dfs.FileSystem().transaction:
            pass
    """,
}

HELPERS = """
    import asyncio, contextlib, contextvars, queue, warnings
    from concurrent.futures import ThreadPoolExecutor
    from multiprocessing.pool import ThreadPool
    warnings.filterwarnings("error", "dfs")

    @contextlib.contextmanager
    def rolled_back():
        with contextlib.suppress(ArithmeticError), fs.transaction:
            yield
            raise ArithmeticError

    @contextlib.contextmanager
    def warns(text):
        with warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always")
            yield
        assert any(text in str(each.message) for each in caught), caught

    def finish(thread):
        thread.start()
        thread.join()
"""


def run(code: str, first: str = "") -> None:
    run_script(dedent(HELPERS) + dedent(code), first)


def test_only_a_transaction_changes_the_standard_library(fs: dfs.FileSystem) -> None:
    first = """
        import asyncio, concurrent.futures.thread, multiprocessing.pool, queue, sys, types, fsspec
        def definitions():
            found = {}
            for name, module in list(sys.modules.items()):
                if name.partition(".")[0] in sys.stdlib_module_names:
                    classes = [each for each in vars(module).values() if isinstance(each, type)]
                    for owner in (module, *classes):
                        for attribute, value in vars(owner).items():
                            if callable(value) or hasattr(value, "__get__"):
                                found[id(owner), owner.__name__, attribute] = value
            return found

        before = definitions()
        owners = {key[0] for key in before}
        def changes():
            return {
                ".".join(key[1:])
                for key, value in definitions().items()
                if key[0] in owners and before.get(key) is not value
            }
    """
    code = """
        with ThreadPoolExecutor() as pool:
            pool.submit(fs.pipe, "/piped", b"1").result()
        with fs.open("/staged", "wb", autocommit=False) as file:
            file.write(fs.cat("/piped"))
        file.commit()
        with fsspec.open("dfs:///text", "w") as file:
            file.write("1")
        assert changes() == set(), changes()

        with fs.transaction:
            pass
        others = {name for name in changes() if not name.startswith("ThreadPool.")}
        assert others == {"Thread.start", "ThreadPoolExecutor.submit", "Future.add_done_callback"}
    """
    run(code, first)


@pytest.mark.parametrize(
    "order",
    [
        *(f"dfs {name}" for name in ("gevent", "sentry", "opentelemetry")),
        *("gevent", "sentry", "opentelemetry"),
        "sentry dfs opentelemetry",
        "gevent sentry opentelemetry",
    ],
)
def test_beside_other_wrappers(fs: dfs.FileSystem, order: str) -> None:
    code = """
        def work(path):
            fs.touch(path)
            # Their contexts must arrive too. Even without dfs, Sentry can lose OpenTelemetry's.
            assert not otel or sentry or otel.get_value("key") == "value"
            assert not sentry or sentry.get_current_scope()._tags == {"key": "value"}
            done.append(path)

        def start_workers():
            finish(threading.Thread(target=work, args=["/thread"]))
            # Even without dfs, these two together keep a timer from calling its function.
            if otel and "gevent" in sys.modules:
                finish(threading.Thread(target=work, args=["/timer"]))
            else:
                finish(threading.Timer(0, work, ["/timer"]))
            pool.submit(work, "/job").result(30)

        done, pool = [], ThreadPoolExecutor(1)
        if otel := sys.modules.get("opentelemetry.context"):
            otel.attach(otel.set_value("key", "value"))
        if sentry := sys.modules.get("sentry_sdk"):
            sentry.get_current_scope().set_tag("key", "value")

        with rolled_back():
            start_workers()
        assert fs.ls("/") == [], fs.ls("/")
        with fs.transaction:
            start_workers()
        assert len(done) == 6
    """
    # gevent warns if it starts after `ssl` was imported, as fsspec and asyncio do.
    first = ["import warnings; warnings.filterwarnings('ignore', 'Monkey-patching')"]
    run(code, "\n".join(first + [dedent(LIBRARIES[name]) for name in order.split()]))
    assert fs.ls("/") == ["/job", "/thread", "/timer"]


def test_other_greenlets_stay_outside(fs: dfs.FileSystem) -> None:
    code = """
        import gevent, pyarrow.parquet
        def write_table(path):
            table = pyarrow.table({"day": [1], "value": [1]})
            pyarrow.parquet.write_to_dataset(table, path, ["day"], filesystem=fs)

        other = threading.Thread(target=lambda: may_write.wait() and write_table("/table"))
        may_write = threading.Event()
        other.start()
        with rolled_back():
            write_table("/dropped")
            may_write.set()
            other.join()
            with warns("a greenlet does not inherit"):
                gevent.spawn(fs.touch, "/greenlet").get()

        # Like the requests of a server, these two have nothing to do with each other.
        def in_block():
            with rolled_back():
                plain.get()

        block, plain = gevent.spawn(in_block), gevent.spawn(fs.touch, "/plain")
        block.get()
    """
    run(code, LIBRARIES["gevent"])
    assert [path.split("/")[1] for path in fs.find("/")] == ["greenlet", "plain", "table"]


@pytest.mark.parametrize(
    "run_jobs",
    [
        "with ThreadPoolExecutor(1) as pool: jobs = pool.map(call, jobs); go.set(); list(jobs)",
        "jobs = ThreadPool(1).map_async(call, jobs, chunksize=3); go.set(); jobs.get()",
        "pool = ThreadPool(1); jobs = [*map(pool.apply_async, jobs)]; go.set(); jobs[-1].get()",
    ],
)
def test_jobs_that_were_queued_before_the_first_transaction(
    fs: dfs.FileSystem, run_jobs: str
) -> None:
    run(f"""
        from operator import call
        def abandon():
            assert go.wait(30)
            fs.start_transaction()
            fs.touch("/staged")
        def write():
            fs.touch("/plain")
            with fs.transaction:
                fs.touch("/block")
            fs.touch("/after")

        go, jobs = threading.Event(), [abandon, write]
        {run_jobs}
        assert fs.ls("/") == ["/after", "/block", "/plain"], fs.ls("/")
        fs.end_transaction()
    """)
    assert fs.exists("/staged")


def test_an_earlier_job_joins_with_the_context(fs: dfs.FileSystem) -> None:
    run("""
        def serve():
            context = contexts.get()
            context.run(fs.touch, "/dropped")
            fs.touch("/kept")

        contexts = queue.Queue()
        job = ThreadPoolExecutor(1).submit(serve)
        with rolled_back():
            contexts.put(contextvars.copy_context())
            job.result()
    """)
    assert fs.ls("/") == ["/kept"]


def test_an_earlier_callback_stays_outside(fs: dfs.FileSystem) -> None:
    run("""
        from concurrent.futures import Future
        future = Future()
        future.add_done_callback(lambda _: fs.touch("/kept"))
        future.add_done_callback(lambda _: finish(threading.Timer(0, fs.touch, ["/kept too"])))
        with rolled_back():
            future.cancel()
    """)
    assert fs.ls("/") == ["/kept", "/kept too"]


def test_jobs_of_a_saved_method_have_their_own_transactions(fs: dfs.FileSystem) -> None:
    run("""
        def in_block():
            with fs.transaction:
                has_begun.set()
                plain.result()

        submit, has_begun = ThreadPoolExecutor(2).submit, threading.Event()
        plain = submit(lambda: has_begun.wait() and fs.touch("/plain"))
        submit(in_block).result()
    """)
    assert fs.ls("/") == ["/plain"]


def test_a_method_that_was_saved_too_early_warns(fs: dfs.FileSystem) -> None:
    run("""
        submit = ThreadPoolExecutor(1).submit
        with warns("saved before"), rolled_back():
            submit(fs.touch, "/kept").result()
    """)
    assert fs.ls("/") == ["/kept"]


def test_the_end_of_a_mock_loses_no_wrapper(fs: dfs.FileSystem) -> None:
    run("""
        from unittest import mock
        with mock.patch.object(threading.Thread, "start"), fs.transaction:
            pass
        with rolled_back():
            finish(threading.Thread(target=fs.touch, args=["/dropped"]))
    """)
    assert fs.ls("/") == []


def test_a_class_that_cannot_be_changed_warns(fs: dfs.FileSystem) -> None:
    first = """
        import concurrent.futures
        class Immutable(type):
            def __setattr__(cls, name, value):
                raise TypeError("immutable type")
        class Executor(concurrent.futures.ThreadPoolExecutor, metaclass=Immutable):
            pass
        concurrent.futures.ThreadPoolExecutor = Executor
    """
    code = """
        with warns("cannot wrap Executor.submit"), rolled_back(), ThreadPoolExecutor() as pool:
            pool.submit(fs.touch, "/kept").result()
            finish(threading.Thread(target=fs.touch, args=["/dropped"]))
    """
    run(code, first)
    assert fs.ls("/") == ["/kept"]
