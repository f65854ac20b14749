# Runs in a container. Each command must succeed, and print the same on every file system.
set -eo pipefail
export HOME=/out LC_ALL=C
cd /app

# Drop unused inodes from the kernel's cache. This is not permitted in a user namespace.
forget() { { echo 2 > /drop_caches; } 2>/dev/null || true; }
identity() { stat -c '%d:%i' "$@"; }
same() { [ -n "$2" ]; if [ "$2" = "$3" ]; then echo "$1: same"; else echo "$1: differs"; fi; }

echo '-- a reader under a fast timer'
for way in fault write direct; do timer $way /cold/$way; done

echo '-- identity'
stat -c %d / /app /app/tree/a/1 /app/tree/b/relative /out | sort -u | { mapfile devices; echo "${#devices[@]} device"; }
before=$(identity written changed renamed tree tree/a tree/a/1)
echo more >> written
chmod 600 changed
mv renamed moved
echo new > tree/a/new && rm tree/a/new
forget
same 'after copy-up' "$before" "$(identity written changed moved tree tree/a tree/a/1)"
same 'hard links' "$(identity tree/b/one)" "$(identity tree/b/two)"
same 'numbers in listings' "$(find . -maxdepth 1 -type f -printf '%i\n')" "$(find . -maxdepth 1 -type f -exec stat -c %i {} +)"
lsattr -d tree tree/b/one > /dev/null

echo '-- find and du'
find tree -xdev ! -type d -printf '%p %y %m %n %s %l\n' | sort
find tree -samefile tree/b/one | sort
du -xs --inodes tree
du -xc --apparent-size tree/a/deep/large tree/b/*
du -xc tree/a/[0-9]* tree/b/* | sort

echo '-- cp, tar, rsync'
cp -a tree /out/cp
cp -al tree /out/linked
tar --one-file-system --sort=name -cf /out/tree.tar tree
forget
tar -xf /out/tree.tar -C /out
rsync -aHx tree/ /out/rsync
for copy in cp linked tree rsync; do diff -r -x fifo tree /out/$copy; stat -c "$copy: %h links" /out/$copy/b/one; done
rsync -aHxn --itemize-changes tree/ /out/rsync

echo '-- git'
git clone -q --template= repository /out/clone
git -C /out/clone fsck
echo changed >> repository/a/7
git -C repository status --short
git -C repository -c user.name=test -c user.email=test@example.com commit -qam second
git -C repository log --format=%s

echo '-- dpkg'
dpkg --log=/dev/null -i sample-2.deb
dpkg --verify sample
cat packaged/file

echo '-- sqlite3'
sqlite3 numbers.db 'pragma mmap_size = 10000000; select sum(x) from t; pragma journal_mode = wal; delete from t where x > 9; pragma integrity_check'
sqlite3 numbers.db 'select count(*) from t'

echo '-- Node.js'
node -e '
const fs = require("fs"), names = fs.readdirSync("/bin").map(name => "/bin/" + name);
console.log(new Set(names.map(name => fs.lstatSync(name).ino)).size, "numbers for", names.length, "names");
fs.cpSync("tree/a", "/out/node", {recursive: true});
console.log(fs.readdirSync("/out/node").length, "copied")'

echo '-- Go'
runc spec --bundle /out
[ -s /out/config.json ]
echo over
