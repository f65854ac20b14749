#!/usr/bin/env bash
# image.sh DIR: builds an inference image as the OCI layout DIR/image: Debian with Python, PyTorch with CUDA and transformers, a model,
# and an application that prints one token. It needs 15 GB, and reaches Debian's mirror, pip's index and huggingface.co.
set -euo pipefail
work=$1
read -ra requirements <<<"${REQUIREMENTS:-torch==2.15.0 transformers==5.23.0}"
model=https://huggingface.co/distilbert/distilgpt2/resolve/main
packages=usr/local/lib/python3.11/dist-packages
root=$work/root
blobs=$work/image/blobs/sha256
layers='' diff_ids=''

# Moves a file into the layout, and prints its descriptor.
add_blob() {
  local digest size
  digest=$(sha256sum <"$2" | cut -d' ' -f1)
  size=$(stat -c %s "$2")
  mv "$2" "$blobs/$digest"
  printf '{"mediaType":"application/vnd.oci.image.%s","digest":"sha256:%s","size":%s}' "$1" "$digest" "$size"
}

# Makes a layer of these paths below the root.
add_layer() {
  local diff_id
  tar -C "$root" --sort=name --numeric-owner -c "$@" | "$(command -v pigz || echo gzip)" -n >"$work/layer"
  diff_id=$(gzip -dc "$work/layer" | sha256sum | cut -d' ' -f1)
  diff_ids+="${diff_ids:+,}\"sha256:$diff_id\""
  layers+="${layers:+,}$(add_blob layer.v1.tar+gzip "$work/layer")"
}

mkdir -p "$blobs"
MIRROR=${MIRROR:-$(apt-get indextargets --format '$(REPO_URI)' 'Label: Debian' | sed -n 1p)}
mmdebstrap --quiet --mode=root --variant=minbase --include=python3,ca-certificates bookworm "$root" ${MIRROR:+"$MIRROR"}
add_layer --exclude='./dev/*' .

python3 -m pip install --quiet --no-compile --python-version 3.11 --only-binary=:all: --target "$root/$packages" "${requirements[@]}"
# Some packages have test modules for a newer Python, which fail to compile. pip ignores those too.
chroot "$root" python3 -c "import compileall; compileall.compile_dir('/$packages', quiet=2)"
add_layer "./$packages"

mkdir "$root/model" "$root/app"
for file in config.json generation_config.json tokenizer.json tokenizer_config.json vocab.json merges.txt model.safetensors; do
  curl -fsSL -o "$root/model/$file" "$model/$file"
done
add_layer ./model

cat >"$root/app/answer.py" <<'END'
import transformers

tokenizer = transformers.AutoTokenizer.from_pretrained("/model")
model = transformers.AutoModelForCausalLM.from_pretrained("/model")
prompt = tokenizer("A shoal is a group of", return_tensors="pt")
print(tokenizer.decode(model.generate(**prompt, max_new_tokens=1, do_sample=False)[0]))
END
add_layer ./app

printf '{"architecture":"%s","os":"linux","config":%s,"rootfs":{"type":"layers","diff_ids":[%s]}}' "$(dpkg --print-architecture)" \
  '{"Env":["PATH=/usr/sbin:/usr/bin","HF_HUB_OFFLINE=1"],"Cmd":["python3","/app/answer.py"]}' "$diff_ids" >"$work/config"
printf '{"schemaVersion":2,"mediaType":"application/vnd.oci.image.manifest.v1+json","config":%s,"layers":[%s]}' \
  "$(add_blob config.v1+json "$work/config")" "$layers" >"$work/manifest"
printf '{"schemaVersion":2,"manifests":[%s]}' "$(add_blob manifest.v1+json "$work/manifest")" >"$work/image/index.json"
echo '{"imageLayoutVersion":"1.0.0"}' >"$work/image/oci-layout"
rm -rf "$root"
