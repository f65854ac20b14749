# Runs in the root of the image, on the host: creates the input files of use.sh.
cc -O1 -static -pthread timer.c -o bin/timer
ln -s bash bin/sh
ln -s git bin/git-upload-pack
# dpkg only checks that they are there.
ln -s cat bin/ldconfig
ln -s cat bin/start-stop-daemon
mkdir -p app/tree/{a/deep,b,empty} etc out tmp cold var/lib/dpkg/{info,updates} package/{DEBIAN,app/packaged}
echo 'root:x:0:0::/out:/bin/sh' > etc/passwd
echo 'root:x:0:' > etc/group
for number in $(seq 300); do seq "$number" > "app/tree/a/$number"; done
seq 500000 > app/tree/a/deep/large
echo linked > app/tree/b/one
ln app/tree/b/one app/tree/b/two
ln -s ../a/1 app/tree/b/relative
mkfifo app/tree/b/fifo
touch app/tree/b/nothing
for name in written changed renamed; do echo "$name" > "app/$name"; done
for way in fault write direct; do head -c 6M /dev/urandom > "cold/$way"; done

git init -q --template= --initial-branch=main app/repository
cp -r app/tree/a app/repository
git -C app/repository add .
git -C app/repository -c user.name=test -c user.email=test@example.com commit -qm first

sqlite3 app/numbers.db 'create table t as with recursive n(x) as (select 1 union all select x + 1 from n limit 50000) select x from n'

# Version 1 is installed in the image, and version 2 replaces its files.
touch var/lib/dpkg/status
chmod -R 755 package
for version in 1 2; do
  printf 'Package: sample\nVersion: %s\nArchitecture: all\nMaintainer: test <test@example.com>\nDescription: sample\n' $version > package/DEBIAN/control
  echo "version $version" > package/app/packaged/file
  dpkg-deb --root-owner-group -Znone -b package "app/sample-$version.deb"
done
PATH=$PATH:/usr/sbin:/sbin dpkg --root=. --log=/dev/null -i app/sample-1.deb
