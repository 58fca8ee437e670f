"""What the administrator does between the users' operations: quotas, snapshots, the trash and layouts."""

import os

from agents import MOUNT
from basics import AREAS, CHANGING_AREAS, KIB, MIB, ROOT, SHARED_GROUP, USERS, NodeId, Uid, is_within, require
from model import Model
from operations import Operation
from plan import FILE_NAMES, Change
from quotas import GENEROUS, Amount, Subject
from reference import identity

SNAPSHOTS_MAX = 5
# One area gives its group to new files, and one is sticky.
MODES = {"lab": 0o2777, "open": 0o1777}
STRIPINGS = ["-c 1 -S 256K", "-c 2 -S 1M", "-c -1 -S 256K"]


class Administrator:
    def __init__(self, model: Model) -> None:
        self.model, self.cluster = model, model.cluster
        self.quotas, self.snapshots, self.trash = model.quotas, model.snapshots, model.trash
        self.root = model.reference.root

    def apply(self, change: Change) -> None:
        self.model.note(str(change))
        getattr(self, f"_{change.kind.replace('-', '_')}")(change)

    def create_areas(self, node: NodeId, top: str = "") -> None:
        for area, owner in AREAS.items():
            if is_within(area, top):
                self._must(Operation("mkdir", node, path=area))
                self._must(Operation("chown", node, path=area, number=owner))
                self._must(Operation("chgrp", node, path=area, number=SHARED_GROUP))
                self._must(Operation("chmod", node, path=area, number=MODES.get(area, 0o777)))
                self.quotas.set(node, Subject("dir", area), Amount(0 if area in CHANGING_AREAS else GENEROUS))

    def remove_areas(self, node: NodeId, top: str = "") -> None:
        for snapshot in self.snapshots.paid_by(top):
            self.snapshots.remove(node, self.model.agents[node], snapshot)
        for path in sorted(self.model.reference.scan(top), reverse=True):
            if path := os.path.join(top, path).rstrip("/"):
                self._must(Operation("rmdir" if (self.root / path).is_dir() else "unlink", node, path=path))
                self.quotas.limits.pop(Subject("dir", path), None)

    def _must(self, op: Operation) -> None:
        error = self.model.apply(op)
        require(error is None, f"{op}: fails with {error}")

    def _limit(self, change: Change) -> None:
        """Sets a limit at the present usage, or near it."""
        choice, owner = change.number, AREAS[change.path] or USERS[0]
        subjects = [Subject("user", str(owner)), Subject("group", str([owner, SHARED_GROUP][choice // 64 % 2]))]
        subjects += [Subject("dir", change.path)] * 3 * self.quotas.has(change.path)
        subject = subjects[choice % len(subjects)]
        used = self.quotas.reported(change.node)[subject]
        limits = [Amount(max(used.bytes + room, KIB)) for room in (-MIB, 0, 0, 300 * KIB, MIB, 3 * MIB)]
        limits.append(Amount(GENEROUS, used.inodes + 1))
        self.model.note(f"    {subject} has {used}, and gets the limits {limits[choice % len(limits)]}")
        self.quotas.set(change.node, subject, limits[choice % len(limits)])

    def _switch_quota(self, change: Change) -> None:
        subject = Subject("dir", change.path)
        if not self.quotas.has(change.path):
            self.quotas.set(change.node, subject, Amount())
        elif self.snapshots.paid_by(change.path):
            ran = self.cluster.run(self.cluster.fs_command(change.node, f"quota remove {subject}"))
            require(
                ran.returncode == 1, f"{change.path} has snapshots, but removing its quota exits with {ran.returncode}"
            )
        else:
            self.cluster.fs(change.node, f"quota remove {subject}")
            del self.quotas.limits[subject]

    def _remake(self, change: Change) -> None:
        """Removes an area with its snapshots and its quota, and creates a new one of that name."""
        self.quotas.lift(change.node)
        self.remove_areas(change.node, change.path)
        self.create_areas(change.node, change.path)

    def _snapshot(self, change: Change) -> None:
        if not change.path or self.quotas.has(change.path):
            if len(self.snapshots.all) == SNAPSHOTS_MAX:
                self._remove_snapshot(change)
            self.snapshots.create(change.node, change.path)
            self.model.note(f"    created {self.snapshots.all[-1].path()}")

    def _remove_snapshot(self, change: Change) -> None:
        if self.snapshots.all:
            snapshot = self.snapshots.all[change.number % len(self.snapshots.all)]
            self.model.note(f"    removing {snapshot.path()}")
            self.snapshots.remove(change.node, self.model.agents[change.node], snapshot)

    def _switch_trash(self, change: Change) -> None:
        self.trash.switch(change.node, change.number % 3 > 0)

    def _empty_trash(self, change: Change) -> None:
        self.trash.empty(change.node, [ROOT, *USERS][change.number % (len(USERS) + 1)])

    def _restore(self, change: Change) -> None:
        """The owner of a file in the trash restores it, to the top of its area."""
        files = [listed for listed in self.trash.verify(change.node) if listed.entry.holder]
        if not files:
            return
        listed = files[change.number % len(files)]
        entry, path = listed.entry, f"{listed.entry.area}/{FILE_NAMES[change.number // 64 % len(FILE_NAMES)]}"
        assert entry.holder
        self.model.apply(Operation("unlink", change.node, path=path))
        file = entry.holder.stat()
        subjects = self.quotas.subjects(path, file.st_uid, file.st_gid)
        words = f"{listed.path} --id {listed.id} --to {MOUNT}/{path}"
        self._restore_within_quota(change.node, entry.uid, words, subjects, Amount(file.st_size, 1))
        self.trash.take(entry, path)

    def _undo(self, change: Change) -> None:
        """Removes a directory and restores it, which must change nothing. So the reference stays as it is."""
        if not self.trash.is_on or not (self.root / change.path).is_dir():
            return
        # Names that were removed earlier would come back too.
        self.trash.empty(change.node)
        entries = {entry.inode: entry for entry in self.model.reference.scan(change.path).values()}.values()
        subjects = [each for entry in entries for each in self.quotas.subjects(change.path, entry.uid, entry.gid)]
        needed = Amount(sum(entry.size for entry in entries), len(entries))
        self.model.agents[change.node].value(Operation("remove_tree", change.node, path=change.path))
        self._restore_within_quota(change.node, ROOT, f"{MOUNT}/{change.path}", subjects, needed)

    def _restore_within_quota(
        self, node: NodeId, user: Uid, words: str, subjects: list[Subject], needed: Amount
    ) -> None:
        """If a quota rightly refuses the restore, the limits are lifted and the command is repeated."""
        self.model.note(f"    user {user} restores {words}")
        ran = self.cluster.run(self.cluster.fs_command(node, f"trash restore {words}", user))
        if ran.returncode != 0:
            is_explained = "quota" in ran.stderr and self.quotas.explains(node, subjects, needed)
            require(is_explained, f"user {user} cannot restore {words}: {ran.stdout}{ran.stderr}")
            self.quotas.lift(node)
            self.cluster.fs(node, f"trash restore {words}", user)

    def _setstripe(self, change: Change) -> None:
        self.cluster.fs(change.node, f"setstripe {STRIPINGS[change.number % len(STRIPINGS)]} {MOUNT}/{change.path}")

    def _restripe(self, change: Change) -> None:
        file, agent = self.root / change.path, self.model.agents[change.node]
        if not file.is_file():
            return
        ask, old = Operation("inode", change.node, path=change.path), file.stat()
        names = old.st_nlink - sum(holder.samefile(file) for holder in self.trash.files())
        is_in_use = names > 1 or any(identity(slot.file) == identity(file) for slot in self.model.slots.values())
        before = agent.value(ask)
        words = f"migrate {STRIPINGS[change.number % len(STRIPINGS)]} {MOUNT}/{change.path}"
        ran = self.cluster.run(self.cluster.fs_command(change.node, words))
        self.model.note(f"    exits with {ran.returncode}: {ran.stdout.strip()} {ran.stderr.strip()}")
        if agent.value(ask) != before:
            require(not is_in_use, f"{change.path} is open or has several names, but was restriped")
            self.model.reference.renew(change.path)
        subjects = self.quotas.subjects(change.path, old.st_uid, old.st_gid)
        is_right = (
            ran.returncode == 0 or is_in_use or self.quotas.explains(change.node, subjects, Amount(old.st_size, 1))
        )
        require(is_right, f"`ssi fs {words}` fails: {ran.stdout}{ran.stderr}")
