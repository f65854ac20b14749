"""Uses huggingface_hub as programs do, on the repositories of `hub.rs`. Files are left in the working directory."""

import shutil
import sys

import huggingface_hub as hub
from huggingface_hub import errors


def assert_fails(expected: type[Exception], repository: str, path: str, revision: str = "main") -> None:
    try:
        hub.hf_hub_download(repository, path, revision=revision)
    except expected as error:
        assert not isinstance(error, errors.LocalEntryNotFoundError), error
    else:
        raise AssertionError(f"{path} of {repository} was downloaded")


def main(token: str, with_transformers: bool) -> None:
    shutil.copytree(hub.snapshot_download("org/paged"), "model")
    shutil.copytree(hub.snapshot_download("org/rows", repo_type="dataset", revision="refs/pr/1"), "rows")
    shutil.copy(hub.hf_hub_download("org/gated", "model.safetensors", token=token), "gated")

    files = hub.HfFileSystem()
    assert files.ls("org/paged/notes", detail=False) == ["org/paged/notes/a b+ü.txt", "org/paged/notes/empty"]
    with files.open("org/paged/model.safetensors", block_size=4096) as remote, open("model/model.safetensors", "rb") as local:
        remote.seek(local.seek(1_048_000))
        assert remote.read(2000) == local.read(2000)
    [info] = hub.get_paths_info("org/paged", ["config.json", "missing"])
    assert info.path == "config.json", info

    assert_fails(errors.EntryNotFoundError, "org/paged", "missing")
    assert_fails(errors.RevisionNotFoundError, "org/paged", "config.json", "missing")
    assert_fails(errors.RepositoryNotFoundError, "org/missing", "config.json")
    assert_fails(errors.GatedRepoError, "org/gated", "config.json")

    if with_transformers:
        from transformers import AutoTokenizer

        assert AutoTokenizer.from_pretrained("org/bert").encode("shoal") == [2, 5, 3]


if __name__ == "__main__":
    main(sys.argv[1], sys.argv[2] == "current")
