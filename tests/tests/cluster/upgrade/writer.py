"""An NFS client that keeps writing to a file which it has locked. It uses the names of session.py and files.py."""
import threading
from concurrent.futures import ThreadPoolExecutor


class Writer(Session):
    def __init__(self, written=0):
        super().__init__("writer", reclaims=written > 0)
        self.written, self.verifiers, self.stopping = written, set(), threading.Event()
        self.lock("f", 0, reclaims=written > 0)
        self.lock_state = self.result[:16]
        if written:
            self.finish_reclaims()
        self.work = ThreadPoolExecutor().submit(self.write)

    def call(self, path, operation):
        """Asks again if the server says so. Any other error, also a lost connection, fails the test."""
        while True:
            try:
                self.result = super().call(path, operation)
                return self.result
            except OSError as error:
                if not re.search("NFS4ERR_(GRACE|DELAY)", str(error)):
                    raise
                time.sleep(0.2)

    def write(self):
        """The writes are unstable, and never repeated: with one verifier, the server promises that it has lost none."""
        while not self.stopping.wait(0.1):
            data = block("share", self.written)
            result = self.call("f", xdr(38, self.lock_state, 0, self.written * len(data), 0, opaque(data)))
            assert result[:4] == xdr(len(data))
            self.verifiers.add(result[8:])
            self.written += 1
            if self.written % 16 == 0:
                self.commit()
        self.commit()

    def commit(self):
        self.verifiers.add(self.call("f", xdr(5, bytes(12))))
        assert len(self.verifiers) == 1

    def await_progress(self):
        goal = self.written + 5
        while self.written < goal:
            if self.work.done():
                self.work.result()
            time.sleep(0.05)

    def stop(self):
        self.stopping.set()
        self.work.result()

    def unlock(self):
        self.call("f", xdr(14, 2, 0, self.lock_state, 0, 0, 0, 1))
