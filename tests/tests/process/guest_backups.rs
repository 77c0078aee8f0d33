//! Backups of whole guests on three hosts. These guests never boot; `guests::backups` has one that does.

use crate::protection::Lab;

const IDLE: &str = "/usr/bin/virt-install --memory 64 --vcpus 1";
const POOL: &str = "/run/xsan/pools/pool";

/// Runs scripts that have `$R` for the repository, and `$P` for the directory of the pool.
pub struct Site {
    pub lab: Lab,
    variables: String,
}

impl Site {
    pub fn start(repository: &tempfile::TempDir) -> Self {
        crate::repositories::begin(repository.path());
        let variables = format!("R='--repository {}'; P={POOL}", repository.path().display());
        Self { lab: Lab::start().unwrap(), variables }
    }

    #[track_caller]
    pub fn run(&self, number: u8, script: &str) -> String {
        self.lab.run(number, &format!("{}; {script}", self.variables)).unwrap()
    }

    #[track_caller]
    pub fn shows(&self, number: u8, script: &str, texts: &[&str]) {
        let output = self.run(number, script);
        assert!(texts.iter().all(|text| output.contains(text)), "{script}: {output}");
    }

    #[track_caller]
    fn refuses(&self, number: u8, script: &str, reason: &str) {
        self.lab.refuses(number, &format!("{}; {script}", self.variables), reason);
    }

    /// Defines a guest whose first disk is an overlay on the file `template`.
    fn define_clone(&self, name: &str, install: &str, buses: &[&str]) {
        self.lab.define(name, install, buses).unwrap();
        self.run(
            1,
            &format!("qemu-img create -q -f qcow2 -b $P/template -F raw $P/{name}; virsh pool-refresh pool"),
        );
        self.run(1, &format!("virt-xml {name} --edit 1 --disk driver.type=qcow2"));
    }

    fn count(&self, start: &str) -> String {
        self.run(2, &format!("xsan-cli backup list $R 2>&- | grep -c '^{start}@'"))
    }
}

#[test]
fn guests_return_in_place_and_as_copies() {
    let repository = tempfile::tempdir().unwrap();
    let site = Site::start(&repository);
    site.shows(2, "xsan-cli libvirt create-pool --pool-name pool --volume-name parent", &["nothing changed"]);
    site.run(1, "yes template | head -c 1M > $P/template");
    site.define_clone("web", IDLE, &["nbd", "vhost-user"]);
    site.run(
        1,
        "qemu-io -c 'write -P 7 4k 4k' $P/web; virt-xml web --add-device --graphics vnc,password=secret",
    );
    site.run(1, "virt-xml web --add-device --network user; virsh start web");
    site.run(2, "xsan-cli backup schedule create night --guests all $R --node host-2 --keep 1 --chain-max 1 --allow-unencrypted");
    site.run(2, "xsan-cli backup schedule run night");

    // A later guest is saved too, and their template only once. The points of volumes expire with those of their guests.
    site.define_clone("db", IDLE, &[]);
    site.run(1, "xsan-cli vm protect db; for run in 1 2; do xsan-cli backup schedule run night; done");
    assert_eq!(["guest:web", "guest:db", "pool/web", "web-nbd"].map(|source| site.count(source)), ["1"; 4]);
    assert_eq!(site.count("pool/template"), "2");
    site.shows(3, "xsan-cli backup verify guest:web $R", &["guest", "verified, not frozen"]);

    site.refuses(1, "xsan-cli backup restore --guest web $R", "a guest with its name on this host exists");
    site.refuses(2, "xsan-cli backup restore --guest web $R", "at host-1, as guest web, exists");
    site.shows(2, "xsan-cli backup restore --guest web --name twin $R", &["pool/template already had"]);
    site.run(2, "qemu-io -r -c 'read -P 7 4k 4k' $P/twin; virsh start twin");
    let identity = |number, name| site.run(number, &format!("virsh dumpxml {name} | grep '<uuid\\|<mac '"));
    assert!(identity(1, "web").lines().all(|line| !identity(2, "twin").contains(line.trim())));
    site.shows(
        2,
        "virsh dumpxml --security-info twin; xsan-cli vm info twin",
        &["secret", "twin-nbd", "twin-vhost-user"],
    );

    // A kill before the definition leaves volumes. The repetition keeps only those that have the saved content.
    site.run(2, "virsh destroy twin; virsh undefine twin; qemu-io -c 'write 64k 4k' $P/twin");
    site.lab.wait_for(2, "xsan-cli vm info twin", "is unknown").unwrap();
    site.refuses(2, "xsan-cli backup restore --guest web --name twin $R", "volume pool/twin exists");
    site.run(2, "rm $P/twin");
    site.shows(
        2,
        "xsan-cli backup restore --guest web --name twin $R; virsh start twin",
        &["twin-nbd already had"],
    );

    // A schedule follows a rename. A template that has changed is restored beside the present one.
    site.run(2, "xsan-cli backup schedule create named --guests db $R --node host-2; xsan-cli backup schedule run named");
    site.run(1, "virsh domrename db db2; virsh destroy web");
    site.lab.wait_for(2, "xsan-cli backup schedule list", "guest:db2").unwrap();
    site.refuses(3, "xsan-cli backup restore --guest db $R", "as guest db2, exists");
    site.run(2, "virsh destroy twin; echo changed 1<> $P/template");
    site.run(3, "xsan-cli backup restore --guest db --name old $R; virsh start old");
    site.shows(
        3,
        "qemu-img info -U $P/old; head -n 1 $P/old-template",
        &["/pool/old-template", "\ntemplate"],
    );
}

#[test]
fn a_point_names_the_things_that_it_lacks() {
    let repository = tempfile::tempdir().unwrap();
    let mut site = Site::start(&repository);
    site.run(1, "truncate -s 1M /var/lib/local");
    let uefi = "/usr/bin/virt-install --memory 128 --vcpus 1 --boot uefi --tpm none";
    site.lab.define("efi", &format!("{uefi} --disk /var/lib/local"), &[]).unwrap();
    site.lab.define("plain", IDLE, &[]).unwrap();
    site.run(1, "virsh start --paused efi; virsh start plain; virsh managedsave plain");
    site.shows(2, "xsan-cli backup create --guests plain $R", &["it is saved, and a backup has no memory"]);
    site.lab.define("locked", IDLE, &[]).unwrap();
    site.run(1, "virt-xml locked --add-device --graphics vnc,password=secret");
    for options in ["--dry-run", ""] {
        site.refuses(
            1,
            &format!("xsan-cli backup create --guests locked $R {options}"),
            "its definition has a password",
        );
    }
    site.run(1, "! xsan-cli backup list $R | grep locked");
    site.run(1, "xsan-cli backup create --guests locked $R --allow-unencrypted");
    let lacks = "lacks its local UEFI variables (xsan-cli vm protect moves them into the cluster), its local disk vda";
    site.refuses(2, "xsan-cli backup create --guests efi $R", lacks);
    site.refuses(2, "xsan-cli backup verify $R", lacks);
    site.shows(1, "xsan-cli backup restore --guest efi --name copy $R", &[lacks, "copy has no disk vda"]);
    site.run(1, "! virsh dumpxml copy | grep 'efi_VARS\\|/var/lib/local'");

    site.run(1, "virsh destroy efi; virsh detach-disk --config efi vda; xsan-cli vm protect efi");
    site.run(1, "virsh start --paused efi");
    site.lab.switch_off(1).unwrap();
    site.run(2, "until xsan-cli snapshot create parent@up; do sleep 0.2; done");
    site.refuses(2, "xsan-cli backup create --guests plain,efi $R", "only its host has its definition");
    assert_eq!(["guest:plain", "pool/plain", "guest:efi"].map(|source| site.count(source)), ["1", "2", "2"]);
    site.run(3, "xsan-cli backup restore --guest efi --name again $R; virsh start --paused again");
    site.run(3, "virsh dumpxml again | grep \"$P/$(virsh domuuid again).nvram\"");
}
