"""Loads `o/m` on every route that clients ask. Its files are left in `model`."""

import shutil
import sys

import huggingface_hub as hub


def main(commit: str, with_transformers: bool) -> None:
    assert commit in hub.hf_hub_download("o/m", "model.safetensors")
    assert not hub.file_exists("o/m", "adapter_config.json")
    assert hub.model_info("o/m").sha == hub.model_info("o/m", revision=commit, files_metadata=True).sha == commit
    # As llama.cpp.
    assert [branch.target_commit for branch in hub.list_repo_refs("o/m").branches] == [commit]
    assert "notes/empty" in hub.list_repo_files("o/m", revision=commit)

    files = hub.HfFileSystem()
    assert files.info("o/m/notes/copy", expand_info=True)["size"] == len(files.cat("o/m/notes/copy")) == 3000
    assert len(files.ls("o/m/notes", expand_info=True)) == 3
    assert files.glob("o/m/*.safetensors") == ["o/m/model.safetensors"]
    assert [info.path for info in hub.get_paths_info("o/m", ["config.json", "missing"])] == ["config.json"]

    if with_transformers:
        from transformers import AutoTokenizer

        assert AutoTokenizer.from_pretrained("o/m").encode("shoal") == [2, 5, 3]
    shutil.copytree(hub.snapshot_download("o/m"), "model")


if __name__ == "__main__":
    main(sys.argv[1], sys.argv[2] == "current")
